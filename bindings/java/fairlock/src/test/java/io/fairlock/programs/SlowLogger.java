package io.fairlock.programs;

import io.fairlock.FairlockClient;
import io.fairlock.LogRecord;
import java.lang.ref.Reference;
import java.util.concurrent.Semaphore;
import java.util.function.Consumer;

/** Closes a client that holds a lock, and exits while a listener is busy with the warning. */
public final class SlowLogger {
  public static void main(String[] arguments) throws Exception {
    System.setProperty("java.util.logging.config.file", "/dev/null");

    var logging = new Semaphore(0);
    Consumer<LogRecord> listener =
        record -> {
          if (record.message().contains("stay held")) {
            logging.release();
            // Block forever.
            new Semaphore(0).acquireUninterruptibly();
          }
        };

    var client = FairlockClient.builder().onLog(listener).build();
    var lock = client.lock("main");
    client.close();
    logging.acquireUninterruptibly();
    Reference.reachabilityFence(lock);
  }
}
