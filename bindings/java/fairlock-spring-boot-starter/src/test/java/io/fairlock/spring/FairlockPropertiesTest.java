package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import java.net.ServerSocket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.env.StandardEnvironment;

/** Tests how properties and environment variables reach the client. */
@Timeout(60)
class FairlockPropertiesTest {
  private static final String SECRET = "correct-horse-battery";

  /** The first byte that a TLS client sends, which is the type of its record. */
  private static final int TLS_HANDSHAKE = 22;

  /** A generous limit. The test's timeout cannot interrupt {@code accept}. */
  private static final int ACCEPT_TIMEOUT_MILLIS = 30_000;

  @Test
  void secretComesFromAPropertyOrAFile(@TempDir Path directory) throws Exception {
    Path file = Files.writeString(directory.resolve("secret"), SECRET);

    try (var secured = Server.builder().listen("127.0.0.1:0").set("secret", SECRET).start()) {
      for (String property : List.of("fairlock.secret=" + SECRET, "fairlock.secret-file=" + file)) {
        try (var context = application(secured.address(), property).run()) {
          // The server grants a lock only to a client that has the secret.
          context.getBean(FairlockClient.class).lock("order").close();

          // Logging the properties must not reveal the secret.
          assertFalse(context.getBean(FairlockProperties.class).toString().contains(SECRET));
        }
      }
    }
  }

  /** Spring splits the URL at its commas, which leaves the scheme on the first address only. */
  @Test
  void urlSelectsTlsForEveryServer() throws Exception {
    try (var first = new ServerSocket(0);
        var second = new ServerSocket(0)) {
      String url =
          "fairlocks://127.0.0.1:%d,127.0.0.1:%d"
              .formatted(first.getLocalPort(), second.getLocalPort());

      // An empty property counts as unset, so only the URL can turn TLS on.
      try (var context = application(url, "fairlock.tls=", "fairlock.ca-file=").run()) {
        for (ServerSocket listener : List.of(first, second)) {
          listener.setSoTimeout(ACCEPT_TIMEOUT_MILLIS);
          try (var connection = listener.accept()) {
            assertEquals(TLS_HANDSHAKE, connection.getInputStream().read());
          }
        }
      }
    }
  }

  /**
   * Connects a client that is configured from the properties. It runs in another JVM, because Java
   * cannot change its own environment.
   */
  static class Connect {
    static ProcessBuilder command(String... jvmOptions) {
      String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
      List<String> command = new ArrayList<>();
      command.add(java);
      command.addAll(List.of(jvmOptions));
      command.addAll(
          List.of("-cp", System.getProperty("java.class.path"), Connect.class.getName()));
      return new ProcessBuilder(command);
    }

    public static void main(String[] arguments) {
      // TLS is off unless the property fairlock.tls turns it on.
      var builder = FairlockClient.builder().tls(false);
      Binder.get(new StandardEnvironment())
          .bindOrCreate("fairlock", FairlockProperties.class)
          .applyTo(builder);
      try (var client = builder.build()) {
        client.connected();
      }
    }
  }

  /**
   * Spring also binds the client's variables as properties. As options, these would be errors: the
   * client trims the secret, prefers it to the file, and ignores the CA file without TLS.
   */
  @Test
  void variablesFollowTheRulesOfTheClient() throws Exception {
    try (var secured = Server.builder().set("secret", SECRET).start()) {
      var command = Connect.command();
      command.environment().put("FAIRLOCK_SERVERS", secured.address());
      command.environment().put("FAIRLOCK_SECRET", SECRET + "\n");
      command.environment().put("FAIRLOCK_SECRET_FILE", "./no//such/file");
      command.environment().put("FAIRLOCK_CA_FILE", "/no/such/file");

      Process process = command.redirectErrorStream(true).start();
      List<String> output = process.inputReader().lines().toList();
      assertEquals(0, process.waitFor(), String.join("\n", output));
    }
  }

  @Test
  void certificatePropertyPairsWithTheKeyVariable() throws Exception {
    var command = Connect.command("-Dfairlock.tls=true", "-Dfairlock.cert-file=/no/cert");
    command.environment().put("FAIRLOCK_KEY_FILE", "/no/key");

    Process process = command.redirectErrorStream(true).start();
    String output = String.join("\n", process.inputReader().lines().toList());

    // Neither file exists, so an error with a path shows that the client has received both paths.
    // With only one, it would report that they must be set together, and open neither.
    assertTrue(output.contains("/no/"), output);
  }
}
