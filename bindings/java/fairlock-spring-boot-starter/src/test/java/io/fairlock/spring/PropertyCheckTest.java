package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import io.fairlock.FairlockClient;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanCreationException;
import org.springframework.boot.context.properties.source.ConfigurationPropertySources;
import org.springframework.boot.env.ConfigTreePropertySource;
import org.springframework.context.annotation.Bean;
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
    var error = assertThrows(IllegalStateException.class, () -> application.run().close());

    String message = error.getMessage();
    assertTrue(message.startsWith("unknown property fairlock.secrets, fairlock.ssl;"), message);
    assertFalse(message.contains("hunter2"), message);
  }

  static class OwnClient {
    @Bean
    FairlockClient client() {
      return FairlockClient.builder().servers("127.0.0.1:1").build();
    }
  }

  @Test
  void checkRunsWithoutTheStartersClient() {
    var lazy = application("127.0.0.1:1", "fairlock.ssl=true").lazyInitialization(true);
    var own = application("127.0.0.1:1", "fairlock.ssl=true").sources(OwnClient.class);

    for (var application : List.of(lazy, own)) {
      var error = assertThrows(IllegalStateException.class, () -> application.run().close());
      assertTrue(error.getMessage().startsWith("unknown property"), error.getMessage());
    }
  }

  @Test
  void nameInAnOptionsPlaceholderIsAccepted() {
    var application =
        application(
            "${fairlock.host}:${fairlock.main-port:2}",
            "fairlock.host=127.0.0.1",
            "fairlock.mainPort=1");
    try (var context = application.run()) {
      assertEquals(List.of("127.0.0.1:1"), context.getBean(FairlockClient.class).servers());
    }
  }

  @Test
  void emptyServersAreRefused() {
    assumeTrue(System.getenv("FAIRLOCK_SERVERS") == null, "FAIRLOCK_SERVERS is set");

    var application = application("${NO_SUCH_VARIABLE:}");
    var error = assertThrows(BeanCreationException.class, () -> application.run().close());
    String message = NestedExceptionUtils.getMostSpecificCause(error).getMessage();
    assertTrue(message.startsWith("invalid server address \"\""), message);
  }

  static class CustomServers {
    @Bean
    FairlockClientCustomizer servers() {
      return builder -> builder.servers("127.0.0.1:1");
    }
  }

  @Test
  void customizerMayReplaceEmptyServers() {
    try (var context = application("").sources(CustomServers.class).run()) {
      assertEquals(List.of("127.0.0.1:1"), context.getBean(FairlockClient.class).servers());
    }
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
