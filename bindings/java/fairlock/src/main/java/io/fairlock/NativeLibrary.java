package io.fairlock;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.io.InputStream;
import java.nio.file.DirectoryStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.Locale;

/** Loads the native library. Each class loader gets its own copy. */
final class NativeLibrary {
  private static final String VERSION = "0.1.0";
  private static final String PATH_PROPERTY = "fairlock.native.path";
  private static final String DIRECTORY_PROPERTY = "fairlock.native.dir";
  private static final String FILE_NAME = System.mapLibraryName("fairlock_java");
  private static final String COPY_PREFIX = "fairlock-jni-";

  private static boolean loaded;

  private NativeLibrary() {}

  /**
   * Loads the library unless it is loaded, and checks that its version matches the jar's. Unlike a
   * static initializer, this reports the cause of a failure on every call.
   */
  static synchronized void load() {
    if (!loaded) {
      String path = System.getProperty(PATH_PROPERTY);
      if (path == null) {
        loadFromJar(target());
      } else {
        loadFrom(Path.of(path).toAbsolutePath());
      }
      loaded = true;
    }

    checkVersion();
  }

  @SuppressWarnings("restricted")
  private static void loadFrom(Path path) {
    try {
      System.load(path.toString());
    } catch (UnsatisfiedLinkError e) {
      throw failure(target(), path, e);
    }
  }

  private static void loadFromJar(String target) {
    String temporary = System.getProperty("java.io.tmpdir");
    Path parent = Path.of(System.getProperty(DIRECTORY_PROPERTY, temporary)).toAbsolutePath();
    String resource = "native/" + target + "/" + FILE_NAME;

    try (InputStream library = NativeLibrary.class.getResourceAsStream(resource)) {
      if (library == null) {
        throw new UnsatisfiedLinkError(
            "the jar has no library for this platform; build one with `mvn install` in"
                + " bindings/java of the fairlock sources");
      }

      if (target.contains("windows")) {
        deleteStaleCopies(parent);
      }
      loadCopy(library, parent);
    } catch (IOException | UnsatisfiedLinkError e) {
      throw failure(target, parent, e);
    }
  }

  /** Loads the library from a temporary copy, because the JVM can load only a file. */
  @SuppressWarnings("restricted")
  private static void loadCopy(InputStream library, Path parent) throws IOException {
    // Use a new directory that only this user can write to, so that no other user can replace the
    // copy before it is loaded.
    Path directory = Files.createTempDirectory(parent, COPY_PREFIX);
    try {
      Path copy = directory.resolve(FILE_NAME);
      Files.copy(library, copy);
      System.load(copy.toString());
    } finally {
      deleteCopy(directory);
    }
  }

  /**
   * Deletes the copies that earlier processes have left behind. On Windows, a process cannot delete
   * its own copy, because the library is in use.
   */
  private static void deleteStaleCopies(Path parent) throws IOException {
    // Keep recent copies, because another process may be about to load one.
    long cutoff = Instant.now().minus(Duration.ofHours(1)).toEpochMilli();
    try (DirectoryStream<Path> copies = Files.newDirectoryStream(parent, COPY_PREFIX + "*")) {
      for (Path directory : copies) {
        if (directory.toFile().lastModified() < cutoff) {
          deleteCopy(directory);
        }
      }
    }
  }

  /** Deletes a copy and its directory, and ignores a failure to do so. */
  private static void deleteCopy(Path directory) {
    directory.resolve(FILE_NAME).toFile().delete();
    directory.toFile().delete();
  }

  private static void checkVersion() {
    String version = new Request("library.version").call().text();
    if (!version.equals(VERSION)) {
      throw new FairlockException(
          "the native library has version %s, but the jar has %s; check -D%s"
              .formatted(version, VERSION, PATH_PROPERTY));
    }
  }

  /** Returns the Rust target of this JVM. */
  static String target() {
    String system = System.getProperty("os.name").toLowerCase(Locale.ROOT);
    String cpu = System.getProperty("os.arch").replace("amd64", "x86_64");

    if (system.startsWith("windows")) {
      return cpu + "-pc-windows-msvc";
    } else if (system.startsWith("mac")) {
      return cpu + "-apple-darwin";
    } else if (system.equals("linux")) {
      return cpu + "-unknown-linux-" + (usesMusl() ? "musl" : "gnu");
    }
    return cpu + "-unknown-" + system;
  }

  /**
   * Returns whether this JVM is linked against musl. It examines the mappings of the process, not
   * the installed files, because a system can have both musl and glibc.
   */
  private static boolean usesMusl() {
    try {
      byte[] maps = Files.readAllBytes(Path.of("/proc/self/maps"));
      return new String(maps, UTF_8).contains("/ld-musl-");
    } catch (IOException e) {
      return false;
    }
  }

  private static FairlockException failure(String target, Path path, Throwable cause) {
    var failure =
        new FairlockException(
            ("cannot load the native library for %s from %s: %s. Set -D%s to a writable directory"
                    + " that is not mounted noexec, or -D%s to a copy of %s")
                .formatted(target, path, cause, DIRECTORY_PROPERTY, PATH_PROPERTY, FILE_NAME));
    failure.initCause(cause);
    return failure;
  }
}
