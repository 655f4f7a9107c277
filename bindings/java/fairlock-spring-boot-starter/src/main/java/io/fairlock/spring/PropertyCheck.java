package io.fairlock.spring;

import java.util.HashSet;
import java.util.List;
import java.util.Locale;
import java.util.Set;
import java.util.TreeSet;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;
import org.springframework.boot.context.properties.source.ConfigurationProperty;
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

  /** Captures the name in {@code ${name}} or {@code ${name:default}}. */
  private static final Pattern PLACEHOLDER = Pattern.compile("\\$\\{([^${}:]+)");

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
    Set<ConfigurationPropertyName> unknown = new TreeSet<>();
    Set<ConfigurationPropertyName> referenced = new HashSet<>();
    for (ConfigurationPropertySource source : ConfigurationPropertySources.get(environment)) {
      if (!(source instanceof IterableConfigurationPropertySource names)) {
        continue;
      }

      for (ConfigurationPropertyName name : names.filter(PREFIX::isAncestorOf)) {
        if (isKnown(name)) {
          referenced.addAll(placeholders(source.getConfigurationProperty(name)));
        } else if (!isShared(source)) {
          unknown.add(name);
        }
      }
    }

    List<String> unused =
        unknown.stream().filter(name -> !referenced.contains(name)).map(Object::toString).toList();
    if (!unused.isEmpty()) {
      throw new IllegalStateException(
          "unknown property "
              + String.join(", ", unused)
              + "; use an option of FairlockClient.Builder, such as fairlock.namespace or"
              + " fairlock.tls, or give your own property another prefix");
    }
  }

  /** Returns the names that the placeholders in a property's value refer to. */
  private static List<ConfigurationPropertyName> placeholders(
      @Nullable ConfigurationProperty property) {
    if (property == null || !(property.getValue() instanceof String text)) {
      return List.of();
    }
    return PLACEHOLDER
        .matcher(text)
        .results()
        .map(match -> ConfigurationPropertyName.adapt(match.group(1), '.'))
        .toList();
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
