package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;

import io.fairlock.programs.HoldLock;
import java.io.File;
import java.io.IOException;
import java.net.URI;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;

/**
 * Runs the programs in {@code io.fairlock.programs} with the packed jar, each in its own JVM. The
 * output of a program includes its standard error and the warnings of {@code -Xcheck:jni}, so a
 * test that compares the whole output also detects those.
 *
 * <p>The property {@code fairlock.jar} selects another jar, such as a release.
 */
abstract class ChildJvmFixture extends Fixture {
  static final String JAR = System.getProperty("fairlock.jar", location(Server.class));
  static final String PROGRAMS = location(HoldLock.class);
  private static final String JAVA =
      Path.of(System.getProperty("java.home"), "bin", "java").toString();

  private final List<Process> processes = new ArrayList<>();

  /** A prefix for the command of every process that the test starts from now on. */
  List<String> wrapper = List.of();

  @AfterEach
  void killProcesses() {
    processes.forEach(Process::destroyForcibly);
  }

  /** Starts a program with the jar on its class path, and with further options for the JVM. */
  Process start(Class<?> program, String... options) throws IOException {
    var arguments = new ArrayList<>(List.of(options));
    arguments.addAll(
        List.of(
            "--enable-native-access=ALL-UNNAMED",
            "-cp",
            JAR + File.pathSeparator + PROGRAMS,
            program.getName()));
    return java(arguments.toArray(String[]::new));
  }

  Process java(String... arguments) throws IOException {
    var command = new ArrayList<>(List.of(JAVA, "-Xcheck:jni", "-XX:+UseSerialGC"));
    command.addAll(List.of(arguments));
    return run(command);
  }

  /** Starts a command that uses this test's server. Its output includes its standard error. */
  Process run(List<String> command) throws IOException {
    var builder =
        new ProcessBuilder(Stream.concat(wrapper.stream(), command.stream()).toList())
            .redirectErrorStream(true);
    builder.environment().put("FAIRLOCK_SERVERS", server.address());
    // The JVM would print it.
    builder.environment().remove("JAVA_TOOL_OPTIONS");

    Process process = builder.start();
    processes.add(process);
    return process;
  }

  /** Closes the input of a process, and returns its remaining output. It must succeed. */
  static String finish(Process process) throws Exception {
    String output = remainingOutput(process);
    assertEquals(0, process.exitValue(), output);
    return output;
  }

  /** Like {@link #finish}, but accepts any exit status. */
  static String remainingOutput(Process process) throws Exception {
    process.getOutputStream().close();
    // Wait before reading, because the test's timeout can interrupt a wait but not a read. The
    // output is short enough to fit in the pipe.
    process.waitFor();

    var output = new StringBuilder();
    process.inputReader().lines().forEach(line -> output.append(line).append('\n'));
    return output.toString();
  }

  private static String location(Class<?> type) {
    return Path.of(URI.create(type.getProtectionDomain().getCodeSource().getLocation().toString()))
        .toString();
  }
}
