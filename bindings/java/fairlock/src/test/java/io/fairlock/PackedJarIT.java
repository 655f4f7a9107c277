package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.programs.ClassLoaders;
import io.fairlock.programs.ClosedClient;
import io.fairlock.programs.HoldLock;
import io.fairlock.programs.SafepointPause;
import io.fairlock.programs.ShutdownHook;
import io.fairlock.programs.SlowLogger;
import io.fairlock.programs.ThreadLimit;
import io.fairlock.programs.VirtualThreads;
import java.io.File;
import java.io.IOException;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.jar.JarFile;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Assumptions;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledOnOs;
import org.junit.jupiter.api.condition.OS;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/**
 * Runs the programs in {@code io.fairlock.programs} with the packed jar, each in its own JVM. Any
 * unexpected output fails a test, including the warnings of {@code -Xcheck:jni}.
 *
 * <p>The property {@code fairlock.jar} selects another jar, such as a release.
 */
class PackedJarIT extends Fixture {
  private static final String JAR = System.getProperty("fairlock.jar", location(Server.class));
  private static final String PROGRAMS = location(HoldLock.class);
  private static final Path JAVA_HOME = Path.of(System.getProperty("java.home"));

  @TempDir Path directory;
  private final List<Process> processes = new ArrayList<>();

  /** A prefix for the command of every process that the test starts from now on. */
  private List<String> wrapper = List.of();

  @AfterEach
  void killProcesses() {
    processes.forEach(Process::destroyForcibly);
  }

  @Test
  void libraryIsDeletedOnceItIsLoaded() throws Exception {
    Process holder = start(HoldLock.class, "-Dfairlock.native.dir=" + directory);
    assertEquals("held", holder.inputReader().readLine());

    // The library was loaded from the directory, which is empty again.
    String mappings = Files.readString(Path.of("/proc/" + holder.pid() + "/maps"));
    assertTrue(mappings.contains(directory.toString()));
    assertEquals(0, directory.toFile().list().length);
    assertEquals("", finish(holder));
  }

  @Test
  void jarIsAModule() throws Exception {
    Process holder =
        java(
            JAVA_HOME,
            "-p",
            JAR,
            "--add-modules=io.fairlock",
            "--enable-native-access=io.fairlock",
            "-cp",
            PROGRAMS,
            HoldLock.class.getName());
    assertEquals("held\n", finish(holder));
  }

  @Test
  void keyWithAnEmojiExcludesAPythonClient() throws Exception {
    String python = System.getenv("FAIRLOCK_TEST_PYTHON");
    Assumptions.assumeTrue(python != null, "needs FAIRLOCK_TEST_PYTHON");

    // HoldLock holds the same emoji. JNI's modified UTF-8 would encode it as a different key.
    String script = "import fairlock; print(fairlock.Client().try_acquire('\\U0001F512'))";
    Process holder = start(HoldLock.class);
    assertEquals("held", holder.inputReader().readLine());
    assertEquals("None\n", finish(run(List.of(python, "-c", script))));
  }

  @Test
  void noexecDirectoryIsExplained() throws Exception {
    // Each process gets a mount namespace in which this directory is mounted noexec.
    Path noexec = Files.createDirectory(directory.resolve("noexec"));
    String mount = "mount -t tmpfs -o noexec none \"$0\" && exec \"$@\"";
    wrapper =
        List.of("unshare", "--map-root-user", "--mount", "sh", "-c", mount, noexec.toString());
    Assumptions.assumeTrue(run(List.of("true")).waitFor() == 0, "needs mount namespaces");

    // The library cannot be loaded from there.
    String temporary = "-Djava.io.tmpdir=" + noexec;
    assertLoadFails(start(HoldLock.class, temporary), noexec.toString());

    // The remedy that the message suggests works.
    Process holder = start(HoldLock.class, temporary, "-Dfairlock.native.path=" + extractLibrary());
    assertEquals("held\n", finish(holder));
  }

  @Test
  void unsupportedPlatformIsExplained() throws Exception {
    assertLoadFails(start(HoldLock.class, "-Dos.arch=sparc"), "sparc-unknown-linux");
  }

  @ParameterizedTest
  @ValueSource(strings = {"return", "exit", "signal"})
  void exitSendsTheReleasesOfShutdownHooksAndNoOthers(String how) throws Exception {
    Process exiting = start(ShutdownHook.class, "-Dhow=" + how);
    assertEquals("held", exiting.inputReader().readLine());

    // The program exits by itself, unless it waits for a signal. Its hook then takes a second lock.
    if (how.equals("signal")) {
      exiting.toHandle().destroy();
    }
    assertEquals("locked in the hook", exiting.inputReader().readLine());
    assertEquals(2, client.status().held()); // The keys are "main" and "hook".

    // Closing the input lets the hook release its lock. The other one stays held, with a warning.
    String output = remainingOutput(exiting);
    assertTrue(output.matches("fairlock: .* stay held .*: \"main\"\n"), output);
    assertTrue(client.locked("main"));
    assertFalse(client.locked("hook"));
  }

  @Test
  void exitPrintsTheWarningOfACloseIfTheLoggerHasNot() throws Exception {
    String output = finish(start(SlowLogger.class));
    assertTrue(output.matches("fairlock: .* stay held .*: \"main\"\n"), output);
  }

  @Test
  void closedClientLeavesNoThreadInNativeCode() throws Exception {
    assertEquals("waiting in Java\n", finish(start(ClosedClient.class)));
  }

  @Test
  void oneSecondLeaseSurvivesASafepointPause() throws Exception {
    // Without polls in counted loops, a collection waits for the loop, and all threads wait too.
    Process paused =
        start(
            SafepointPause.class,
            "-XX:-UseCountedLoopSafepoints",
            "-XX:-TieredCompilation",
            "-Xbatch",
            "-XX:CompileCommand=quiet",
            "-XX:CompileOnly=" + SafepointPause.class.getName() + "::spin");
    assertEquals("held after a pause of over 3 s\n", finish(paused));
  }

  @Test
  void tenThousandVirtualThreadsWaitOnOneCarrier() throws Exception {
    Process waiters =
        java(
            recentJdk(),
            "--enable-native-access=ALL-UNNAMED",
            "-XX:TieredStopAtLevel=1",
            "-Djdk.virtualThreadScheduler.parallelism=1",
            "-Djdk.virtualThreadScheduler.maxPoolSize=1",
            "-cp",
            JAR + File.pathSeparator + PROGRAMS,
            VirtualThreads.class.getName());
    // On a slow machine, the client also warns of a long wait for its own lock.
    String output = finish(waiters);
    assertTrue(output.lines().anyMatch("10000"::equals), output);
  }

  @Test
  void twoClassLoadersUseTheJarAndOneIsUnloaded() throws Exception {
    Process host =
        java(
            JAVA_HOME,
            "--enable-native-access=ALL-UNNAMED",
            "-Djar=" + JAR,
            "-cp",
            PROGRAMS,
            ClassLoaders.class.getName());
    // The exit prints the warning of the last close if the logger has not received it yet.
    assertEquals("unloaded\n", finish(host).replaceAll("fairlock: .* stay held .*\n", ""));
  }

  @ParameterizedTest
  @ValueSource(booleans = {true, false})
  @EnabledOnOs(OS.LINUX)
  void clientRecoversFromTheThreadLimit(boolean firstCall) throws Exception {
    // The program needs large stacks. The JVM would log each thread that it fails to start.
    Process limited =
        start(ThreadLimit.class, "-DfirstCall=" + firstCall, "-Xss1g", "-Xlog:disable");
    assertEquals("", finish(limited));
  }

  /** Starts a program with the jar on its class path, and with further options for the JVM. */
  private Process start(Class<?> program, String... options) throws IOException {
    var arguments = new ArrayList<>(List.of(options));
    arguments.addAll(
        List.of(
            "--enable-native-access=ALL-UNNAMED",
            "-cp",
            JAR + File.pathSeparator + PROGRAMS,
            program.getName()));
    return java(JAVA_HOME, arguments.toArray(String[]::new));
  }

  private Process java(Path home, String... arguments) throws IOException {
    var command =
        new ArrayList<>(
            List.of(home.resolve("bin/java").toString(), "-Xcheck:jni", "-XX:+UseSerialGC"));
    command.addAll(List.of(arguments));
    return run(command);
  }

  /** Starts a command that uses this test's server. Its output includes its standard error. */
  private Process run(List<String> command) throws IOException {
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
  private static String finish(Process process) throws Exception {
    String output = remainingOutput(process);
    assertEquals(0, process.exitValue(), output);
    return output;
  }

  /** Like {@link #finish}, but accepts any exit status. */
  private static String remainingOutput(Process process) throws Exception {
    process.getOutputStream().close();
    // Wait before reading, because the test's timeout can interrupt a wait but not a read. The
    // output is short enough to fit in the pipe.
    process.waitFor();

    var output = new StringBuilder();
    process.inputReader().lines().forEach(line -> output.append(line).append('\n'));
    return output.toString();
  }

  /** Checks that the process prints an error that names the cause and both remedies. */
  private static void assertLoadFails(Process process, String expected) throws Exception {
    String output = remainingOutput(process);
    for (String part :
        List.of("FairlockException", expected, "fairlock.native.dir", "fairlock.native.path")) {
      assertTrue(output.contains(part), output);
    }
  }

  private Path extractLibrary() throws IOException {
    Path library = directory.resolve("library.so");
    String name = "io/fairlock/native/" + NativeLibrary.target() + "/libfairlock_java.so";
    try (var jar = new JarFile(JAR)) {
      Files.copy(jar.getInputStream(jar.getEntry(name)), library);
    }
    return library;
  }

  /** Returns a JDK that has virtual threads, or skips the test if there is none. */
  private static Path recentJdk() {
    String home = System.getenv("FAIRLOCK_RECENT_JDK");
    Assumptions.assumeTrue(
        home != null && !home.isEmpty(), "needs JDK 21 or later in FAIRLOCK_RECENT_JDK");
    return Path.of(home);
  }

  private static String location(Class<?> type) {
    return Path.of(URI.create(type.getProtectionDomain().getCodeSource().getLocation().toString()))
        .toString();
  }
}
