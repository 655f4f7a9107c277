package io.fairlock.programs;

import io.fairlock.FairlockClient;
import io.fairlock.LogRecord;
import java.lang.ref.Reference;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;
import java.util.logging.LogManager;

/** Closes a client that holds a lock in a shutdown hook, after the JDK's logging has stopped. */
public final class CloseInHook {
  public static void main(String[] arguments) throws Exception {
    var warned = new Semaphore(0);
    var released = new Semaphore(0);
    Consumer<LogRecord> listener =
        record -> {
          switch (record.event()) {
            case "locks_held" -> warned.release();
            case "release" -> released.release();
            default -> {}
          }
        };

    var client = FairlockClient.builder().logLocks(true).onLog(listener).build();
    var lock = client.lock("main");
    var second = client.lock("second");

    Runnable hook =
        () -> {
          // The JDK's own hook does this too, but in no fixed order.
          LogManager.getLogManager().reset();
          client.close();
          warned.acquireUninterruptibly();

          // Once a later record has been logged, the native library has forgotten the warning.
          second.close();
          released.acquireUninterruptibly();
          Reference.reachabilityFence(lock);
        };
    Runtime.getRuntime().addShutdownHook(new Thread(hook));
  }
}
