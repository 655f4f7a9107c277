package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.Server;
import java.io.File;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.stream.Stream;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/**
 * Runs a {@link Locked} method in a JVM whose class path lacks optional modules of Spring. The
 * starter must not load their classes.
 *
 * <p>The remaining combination, transactions without the test module, is covered by examples-test.
 */
@Timeout(120)
class OptionalModulesTest {
  /** Matches the modules for transactions, and those that depend on them. */
  private static final String TRANSACTIONS =
      "tx|jdbc|orm|integration|boot-transaction|boot-persistence";

  static class Job {
    @Locked(key = "'job'")
    public void run() {
      // This throws unless the method holds the lock.
      CurrentLock.get("job").token();
    }

    public static void main(String[] args) {
      try (var server = Server.builder().listen("127.0.0.1:0").start();
          var context = application(server.address()).sources(Job.class).run()) {
        context.getBean(Job.class).run();
      }
    }
  }

  @ParameterizedTest
  @ValueSource(strings = {TRANSACTIONS, TRANSACTIONS + "|test"})
  void lockedRunsWithout(String modules, @TempDir Path directory) throws Exception {
    String fullClassPath = System.getProperty("java.class.path");
    String classPath =
        Stream.of(fullClassPath.split(File.pathSeparator))
            .filter(path -> !new File(path).getName().matches("spring-(" + modules + ")-.*"))
            .collect(joining(File.pathSeparator));

    // Check that the filter still matches the names of the jars.
    assertTrue(fullClassPath.contains("spring-tx-"), fullClassPath);
    assertFalse(classPath.contains("spring-tx-"), classPath);

    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    Path output = directory.resolve("output");
    Process process =
        new ProcessBuilder(java, "-XX:TieredStopAtLevel=1", "-cp", classPath, Job.class.getName())
            .redirectErrorStream(true)
            .redirectOutput(output.toFile())
            .start();

    try {
      int status = process.waitFor();
      assertEquals(0, status, Files.readString(output));
    } finally {
      process.destroyForcibly();
    }
  }
}
