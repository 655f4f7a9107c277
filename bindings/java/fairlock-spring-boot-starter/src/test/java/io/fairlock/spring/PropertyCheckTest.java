package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.env.ConfigTreePropertySource;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.core.env.MapPropertySource;
import org.springframework.core.env.PropertySource;
import org.springframework.core.env.StandardEnvironment;
import org.springframework.core.env.SystemEnvironmentPropertySource;

@Timeout(60)
class PropertyCheckTest {
  @Test
  void unknownPropertiesStopTheApplication() {
    var application = application("127.0.0.1:1", "fairlock.secrets=hunter2", "fairlock.ssl=true");
    var error = assertThrows(BeanCreationException.class, () -> application.run().close());

    String message = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
    assertTrue(message.startsWith("unknown property fairlock.secrets, fairlock.ssl;"), message);
    assertFalse(message.contains("hunter2"), message);
  }

  /** Spring ignores each of these. */
  @ParameterizedTest
  @ValueSource(
      strings = {
        "fairlock.name-spaces",
        "fairlock.tls.enabled",
        "fairlock.ca.file",
        "fairlock.namespace[0]",
        "fairlock.servers.primary",
        "fairlock.servers[0].host"
      })
  void unknownNameIsRefused(String name) {
    var source = new MapPropertySource("systemProperties", Map.of(name, "true"));
    var error = assertThrows(IllegalStateException.class, () -> check(source));
    assertTrue(error.getMessage().contains(name), error.getMessage());
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "fairlock",
        "fairlock.ca-file",
        "fairlock.connectTimeout",
        "fairlock.retry_for",
        "fairlock.servers[0]",
        "fairlock.servers.0",
        "fairlock.native.dir",
        "fairlock.native.path",
        "fairlock-demo.host",
        "management.health.fairlock.enabled",
        "FAIRLOCK_TOKEN" // From a .env file that is imported as properties.
      })
  void knownOrUnrelatedNameIsAccepted(String name) {
    assertDoesNotThrow(() -> check(new MapPropertySource("application", Map.of(name, ""))));
  }

  @Test
  void variablesAndMountedFilesAreAccepted(@TempDir Path secrets) throws Exception {
    Map<String, Object> variables = Map.of("FAIRLOCK_SERVICE_HOST", "10.0.0.1");
    var environment = new SystemEnvironmentPropertySource("systemEnvironment", variables);
    assertDoesNotThrow(() -> check(environment));

    Files.writeString(Files.createDirectory(secrets.resolve("fairlock")).resolve("ca.crt"), "");
    assertDoesNotThrow(() -> check(new ConfigTreePropertySource("secrets", secrets)));
  }

  static void check(PropertySource<?> source) {
    var environment = new StandardEnvironment();
    environment.getPropertySources().addFirst(source);
    ConfigurationPropertySources.attach(environment);
    PropertyCheck.run(environment);
  }
}
