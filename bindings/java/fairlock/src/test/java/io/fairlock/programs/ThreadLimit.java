package io.fairlock.programs;

import static java.util.concurrent.TimeUnit.SECONDS;

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import io.fairlock.LostReason;
import java.lang.ref.Reference;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;

/**
 * Uses a client while the JVM cannot start a thread, and afterwards. Root has no thread limit, so
 * this needs {@code -Xss1g}, and limits the address space instead.
 */
public final class ThreadLimit {
  /** The index of {@code vsize} in {@code /proc/self/stat}. */
  private static final int VSIZE_FIELD = 22;

  /** Less than one stack of 1 GiB. */
  private static final int HEADROOM_BYTES = 900 << 20;

  /** A generous limit, which only a dropped callback reaches. */
  private static final long CALLBACK_TIMEOUT_SECONDS = 20;

  public static void main(String[] arguments) throws Exception {
    // Turn logging off, because the test expects no output.
    System.setProperty("java.util.logging.config.file", "/dev/null");

    if (Boolean.getBoolean("firstCall")) {
      firstCall();
    } else {
      callbacks();
    }
  }

  /** The first client cannot start the library's threads. That must not break later clients. */
  private static void firstCall() throws Exception {
    denyThreads();
    try {
      FairlockClient.builder().build();
      throw new AssertionError("a thread has started");
    } catch (OutOfMemoryError expected) {
      limitAddressSpace("unlimited");
    }

    try (var client = FairlockClient.builder().build()) {
      client.lock("key").close();
    }
  }

  /** A completion and a loss listener that get no thread must be postponed, not dropped. */
  private static void callbacks() throws Exception {
    var lost = new CompletableFuture<LostReason>();
    var options = LockOptions.defaults().lease(Duration.ofSeconds(1)).onLost(lost::complete);
    try (var client = FairlockClient.builder().build()) {
      // Connect while threads can still start.
      client.locked("key");

      // Blocking calls keep working. The second one waits until the first lease has expired.
      denyThreads();
      var locked = client.async().locked("key");
      var lock = client.lock("key", options);
      client.lock("key").close();

      // Both callbacks run once threads can start again.
      limitAddressSpace("unlimited");
      locked.get(CALLBACK_TIMEOUT_SECONDS, SECONDS);
      lost.get(CALLBACK_TIMEOUT_SECONDS, SECONDS);

      // The handle must not be collected before its listener has run.
      Reference.reachabilityFence(lock);
    }
  }

  /** Leaves room for allocations, but not for another stack. */
  private static void denyThreads() throws Exception {
    String stat = Files.readString(Path.of("/proc/self/stat"));
    long virtualBytes = Long.parseLong(stat.split(" ")[VSIZE_FIELD]);
    limitAddressSpace(Long.toString(virtualBytes + HEADROOM_BYTES));
  }

  private static void limitAddressSpace(String bytes) throws Exception {
    String pid = "--pid=" + ProcessHandle.current().pid();
    var prlimit = new ProcessBuilder("prlimit", pid, "--as=" + bytes + ":").inheritIO().start();
    if (prlimit.waitFor() != 0) {
      throw new AssertionError("cannot set the limit");
    }
  }
}
