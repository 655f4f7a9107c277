package io.fairlock.spring;

import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.TreeSet;
import java.util.stream.Stream;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName;
import org.springframework.boot.context.properties.source.ConfigurationPropertyName.Form;
import org.springframework.boot.context.properties.source.ConfigurationPropertySource;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.context.properties.source.IterableConfigurationPropertySource;
import org.springframework.boot.env.ConfigTreePropertySource;
import org.springframework.core.env.Environment;
import org.springframework.core.env.SystemEnvironmentPropertySource;

/**
 * Refuses unknown properties under {@code fairlock.}, because an ignored namespace or TLS option is
 * unsafe. Spring's {@code ignoreUnknownFields = false} would also refuse a known, empty property.
 */
final class PropertyCheck {
  private static final ConfigurationPropertyName PREFIX = ConfigurationPropertyName.of("fairlock");
  private static final ConfigurationPropertyName SERVERS = PREFIX.append("servers");

  /** The system properties that locate the native library. */
  private static final List<ConfigurationPropertyName> NATIVE =
      List.of(PREFIX.append("native.dir"), PREFIX.append("native.path"));

  /** The options in Spring's uniform form, which is lower case and has no separators. */
  private static final List<String> OPTIONS =
      Stream.of(FairlockProperties.class.getRecordComponents())
          .map(component -> component.getName().toLowerCase(Locale.ROOT))
          .toList();

  private PropertyCheck() {}

  static void run(Environment environment) {
    Set<String> unknown = new TreeSet<>();
    for (ConfigurationPropertySource source : ConfigurationPropertySources.get(environment)) {
      if (source instanceof IterableConfigurationPropertySource names && !isShared(source)) {
        names.stream()
            .filter(name -> PREFIX.isAncestorOf(name) && !isKnown(name))
            .forEach(name -> unknown.add(name.toString()));
      }
    }

    if (!unknown.isEmpty()) {
      throw new IllegalStateException(
          "unknown property "
              + String.join(", ", unknown)
              + "; use an option of FairlockClient.Builder, such as fairlock.namespace or"
              + " fairlock.tls, or give your own property another prefix");
    }
  }

  /**
   * Returns whether the source also has names that were not meant as properties. Kubernetes sets
   * {@code FAIRLOCK_PORT} for a service, and a mounted secret may contain {@code fairlock/ca.crt}.
   */
  private static boolean isShared(ConfigurationPropertySource source) {
    Object underlying = source.getUnderlyingSource();
    return underlying instanceof SystemEnvironmentPropertySource
        || underlying instanceof ConfigTreePropertySource;
  }

  private static boolean isKnown(ConfigurationPropertyName name) {
    String lastElement = name.getLastElement(Form.UNIFORM);
    if (PREFIX.isParentOf(name)) {
      return OPTIONS.contains(lastElement);
    }
    if (SERVERS.isParentOf(name)) {
      return lastElement.chars().allMatch(Character::isDigit);
    }
    return NATIVE.contains(name);
  }
}
