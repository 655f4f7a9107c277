import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTimeoutPreemptively;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.TimeUnit;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.function.ThrowingSupplier;
import org.junit.jupiter.api.io.TempDir;

/** Runs the documented programs on the packaged jars, each in its own JVM. */
class ExamplesIT {
  static final Path ROOT = Path.of("../../..");
  // This is generous, because only a failing test reaches it.
  static final Duration TIMEOUT = Duration.ofSeconds(60);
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
      assertEquals("alpha is a candidate", readLine(leader));
      assertEquals("alpha is the leader", readLine(leader));

      // A deposed leader pauses for a second, and then campaigns again.
      long deposed = System.nanoTime();
      client.forceRelease("leader");
      assertEquals("alpha steps down", readLine(leader));
      assertEquals("alpha is the leader", readLine(leader));
      long pauseMillis = TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - deposed);
      long toleranceMillis = 100;
      assertTrue(
          pauseMillis >= TimeUnit.SECONDS.toMillis(1) - toleranceMillis,
          "campaigned without a pause");

      // This sends SIGTERM. Process.destroy() would also close the leader's output.
      leader.toHandle().destroy();
      assertEquals("alpha steps down", readLine(leader));
      assertTrue(leader.waitFor(TIMEOUT.toSeconds(), TimeUnit.SECONDS));

      // Without a resignation, the example's lease of 10 s would outlast the process.
      assertFalse(client.locked("leader"));
    } finally {
      leader.destroyForcibly();
    }
  }

  /** This application has neither Actuator, Micrometer, Spring Integration nor ShedLock. */
  @Test
  void springBootJarAcquiresALock() throws Exception {
    // Bank deposits 10 into an empty account. The deposit throws unless @Locked holds its key.
    // The jar's manifest allows native access, as the README advises.
    String output = java("--illegal-native-access=deny", "-jar", "target/bank-boot.jar");
    assertEquals("balance: 10\n", output);
  }

  /**
   * A snippet is an excerpt of a tested example, or else statements that use {@code client} and
   * {@code dataSource}.
   */
  @Test
  void readmeSnippetsRun() throws Exception {
    String program =
        """
        import static org.junit.jupiter.api.Assertions.*;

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
        Files.writeString(directory.resolve("Readme.java"), program.formatted(readmeStatements()));

    String classPath = System.getProperty("java.class.path");
    String database = directory.resolve("readme.db").toString();
    String schema = Files.readString(ROOT.resolve("examples/recipes/accounts.sql"));
    String output = java("-cp", classPath, source.toString(), database, schema);

    // The README's tryLock snippet prints this, so the program was not empty.
    assertTrue(output.contains("running the report"));
  }

  /** Returns the README's snippets that no other test covers, each in its own block. */
  static String readmeStatements() throws IOException {
    String readme = Files.readString(ROOT.resolve("bindings/java/README.md"));
    // tests/docs/test_guides.py runs the named examples.
    readme = readme.replaceAll("(?s)<!-- test: example \\w+ -->\n```.*?```", "");

    String examples = unindentedExamples();
    var statements = new StringBuilder();
    var blocks = Pattern.compile("(?s)```java\n(.*?)```").matcher(readme);
    for (var block : blocks.results().toList()) {
      String snippet = block.group(1);
      if (!examples.contains(unindent(snippet))) {
        statements.append("{\n").append(snippet).append("}\n");
      }
    }
    return statements.toString();
  }

  /** Returns the concatenated source of all Java examples, without indentation. */
  static String unindentedExamples() throws IOException {
    var examples = new StringBuilder();
    try (Stream<Path> files = Files.walk(ROOT.resolve("examples"))) {
      for (Path file : files.filter(path -> path.toString().endsWith(".java")).toList()) {
        examples.append(unindent(Files.readString(file)));
      }
    }
    return examples.toString();
  }

  void checkExample(Path source) throws Exception {
    // The output of FooBar.java is in foo_bar.txt.
    String name = source.getFileName().toString().replace(".java", ".txt");
    String snakeCase = name.replaceAll("(?<=.)(?=[A-Z])", "_").toLowerCase(Locale.ROOT);
    String expected = Files.readString(ROOT.resolve("examples/expected").resolve(snakeCase));

    // Tokens vary between runs.
    String output = java("-cp", JAR, source.toString());
    assertEquals(expected, output.replaceAll("token \\d+", "token N"));
  }

  /** Returns the next line of output. The read ignores interrupts, so it gets its own thread. */
  static String readLine(Process process) {
    ThrowingSupplier<String> read = process.inputReader()::readLine;
    return assertTimeoutPreemptively(TIMEOUT, read);
  }

  static String unindent(String code) {
    return code.replaceAll("(?m)^ +", "");
  }

  ProcessBuilder command(String... arguments) {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    // The two options shorten the start of the JVM.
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
      boolean exited = process.waitFor(TIMEOUT.toSeconds(), TimeUnit.SECONDS);
      String log = Files.readString(output) + Files.readString(errors);
      assertTrue(exited, log);
      assertEquals(0, process.exitValue(), log);
      return Files.readString(output);
    } finally {
      process.destroyForcibly();
    }
  }
}
