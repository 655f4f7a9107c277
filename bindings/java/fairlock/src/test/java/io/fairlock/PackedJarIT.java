package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.programs.ClassLoaders;
import io.fairlock.programs.HoldLock;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.jar.JarFile;
import org.junit.jupiter.api.Assumptions;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Loading the packed jar and its native library, and sharing keys with another binding. */
class PackedJarIT extends ChildJvmFixture {
  @TempDir Path directory;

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

    Process contender = run(List.of(python, "-c", script));
    assertEquals("None\n", finish(contender));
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

  @Test
  void twoClassLoadersUseTheJarAndOneIsUnloaded() throws Exception {
    Process host =
        java(
            "--enable-native-access=ALL-UNNAMED",
            "-Djar=" + JAR,
            "-cp",
            PROGRAMS,
            ClassLoaders.class.getName());
    String output = finish(host);

    // The exit prints the warning of the last close if the logger has not received it yet.
    String withoutWarning = output.replaceAll("fairlock: .* stay held .*\n", "");
    assertEquals("unloaded\n", withoutWarning);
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
}
