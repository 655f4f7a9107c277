import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.io.TempDir;

/** Runs the documented programs on the packaged jars, each in its own JVM. */
class ExamplesIT {
  static final Path ROOT = Path.of("../../..");
  static final String JAR =
      FairlockClient.class.getProtectionDomain().getCodeSource().getLocation().getPath();

  @AutoClose final Server server = Server.builder().start();
  @TempDir Path directory;

  @TestFactory
  Stream<DynamicTest> examplePrintsTheExpectedOutput() throws IOException {
    // LeaderElection runs until it is stopped, so it has its own test.
    return Files.list(ROOT.resolve("examples/java"))
        .filter(source -> !source.endsWith("LeaderElection.java"))
        .map(source -> dynamicTest(source.getFileName().toString(), () -> checkExample(source)));
  }

  @Test
  void leaderCampaignsAgainAndResignsOnSigterm() throws Exception {
    Process leader =
        command("-cp", JAR, ROOT.resolve("examples/java/LeaderElection.java").toString(), "alpha")
            .start();
    try (var client = FairlockClient.builder().servers(server.address()).build()) {
      assertEquals("alpha is a candidate", leader.inputReader().readLine());
      assertEquals("alpha is the leader", leader.inputReader().readLine());

      // A deposed leader pauses for a second, and then campaigns again.
      long deposed = System.nanoTime();
      client.forceRelease("leader");
      assertEquals("alpha steps down", leader.inputReader().readLine());
      assertEquals("alpha is the leader", leader.inputReader().readLine());
      long pauseMillis = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - deposed);
      long toleranceMillis = 100;
      assertTrue(
          pauseMillis >= TimeUnit.SECONDS.toMillis(1) - toleranceMillis,
          "campaigned without a pause");

      // This sends SIGTERM. Process.destroy() would also close the leader's output.
      leader.toHandle().destroy();
      assertEquals("alpha steps down", leader.inputReader().readLine());
      assertTrue(leader.waitFor(60, TimeUnit.SECONDS));
      assertFalse(client.locked("leader"));
    } finally {
      leader.destroyForcibly();
    }
  }

  /** This application has neither Actuator, Micrometer, Spring Integration nor ShedLock. */
  @Test
  void springBootJarAcquiresALock() throws Exception {
    assertEquals("balance: 10\n", java("-jar", "target/bank-boot.jar"));
  }

  /**
   * A snippet is an excerpt of a tested example, or else statements that use {@code client} and
   * {@code dataSource}.
   */
  @Test
  void readmeSnippetsRun() throws Exception {
    String examples = "";
    try (Stream<Path> files = Files.walk(ROOT.resolve("examples"))) {
      for (Path file : files.filter(path -> path.toString().endsWith(".java")).toList()) {
        examples += unindent(Files.readString(file));
      }
    }

    var statements = new StringBuilder();
    String readme = Files.readString(ROOT.resolve("bindings/java/README.md"));
    // tests/docs/test_guides.py runs the named examples.
    readme = readme.replaceAll("(?s)<!-- test: example \\w+ -->\n```.*?```", "");
    var block = Pattern.compile("(?s)```java\n(.*?)```").matcher(readme);
    while (block.find()) {
      if (!examples.contains(unindent(block.group(1)))) {
        statements.append("{\n").append(block.group(1)).append("}\n");
      }
    }

    String program =
        """
        import io.fairlock.*;
        import java.time.Duration;
        import java.util.*;
        import java.util.concurrent.*;
        import reactor.core.publisher.Mono;

        class Readme {
          public static void main(String[] args) throws Exception {
            var client = FairlockClient.builder().build();
            var dataSource = new org.sqlite.SQLiteDataSource();
            dataSource.setUrl("jdbc:sqlite:" + args[0]);
            try (var connection = dataSource.getConnection()) {
              connection.createStatement().executeUpdate(args[1]);
            }
            %s
          }
        }
        """;
    Path source =
        Files.writeString(directory.resolve("Readme.java"), program.formatted(statements));

    String classPath = System.getProperty("java.class.path");
    String database = directory.resolve("readme.db").toString();
    String schema = Files.readString(ROOT.resolve("examples/recipes/accounts.sql"));
    String output = java("-cp", classPath, source.toString(), database, schema);
    assertTrue(output.contains("running the report"));
  }

  void checkExample(Path source) throws Exception {
    // The output of FooBar.java is in foo_bar.txt.
    String name = source.getFileName().toString().replace(".java", ".txt");
    String expected = name.replaceAll("(?<=.)(?=[A-Z])", "_").toLowerCase(Locale.ROOT);
    assertEquals(
        Files.readString(ROOT.resolve("examples/expected").resolve(expected)),
        java("-cp", JAR, source.toString()).replaceAll("token \\d+", "token N"));
  }

  static String unindent(String code) {
    return code.replaceAll("(?m)^ +", "");
  }

  ProcessBuilder command(String... arguments) {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    var builder = new ProcessBuilder(java, "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC");
    builder.command().addAll(List.of(arguments));
    builder.environment().put("FAIRLOCK_SERVERS", server.address());
    return builder;
  }

  /** Returns the standard output of a JVM that must succeed. */
  String java(String... arguments) throws Exception {
    Path output = directory.resolve("output");
    Path errors = directory.resolve("errors");
    Process process =
        command(arguments).redirectOutput(output.toFile()).redirectError(errors.toFile()).start();

    try {
      boolean succeeded = process.waitFor(60, TimeUnit.SECONDS) && process.exitValue() == 0;
      assertTrue(succeeded, Files.readString(output) + Files.readString(errors));
      return Files.readString(output);
    } finally {
      process.destroyForcibly();
    }
  }
}
