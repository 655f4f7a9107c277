package io.fairlock;

import java.util.List;
import java.util.function.Consumer;

/** Passes the log records of one client to {@link System.Logger} and to its listener. */
final class ClientLog {
  private static final System.Logger LOGGER = System.getLogger("io.fairlock");

  private final long number;
  private final Consumer<LogRecord> listener;
  private final boolean logLocks;

  ClientLog(long number, Consumer<LogRecord> listener, boolean logLocks) {
    this.number = number;
    this.listener = listener;
    this.logLocks = logLocks;
  }

  static void logFailure(String callback, Throwable error) {
    LOGGER.log(System.Logger.Level.ERROR, callback + " failed", error);
  }

  /** Returns whether an acquire that starts now should log its result and its release. */
  boolean logsLocks() {
    return logLocks || LOGGER.isLoggable(System.Logger.Level.DEBUG);
  }

  /**
   * Starts publishing the native client's records in the background, until its log ends. The next
   * batch is requested only once the last has been published, so a slow logger fills the bounded
   * native buffer, not the heap.
   */
  void follow() {
    Request request = new Request("log.next").add("log", number);
    Poller.submit(request).reply().thenAcceptAsync(this::publishBatch, Threads.LOGS);
  }

  /** Publishes a record on the logging thread. */
  void publishLater(LogRecord record) {
    Threads.LOGS.execute(() -> publish(record));
  }

  /** Publishes a batch, and requests the next one even if the logger throws. */
  private void publishBatch(Reply reply) {
    Value batch = reply.orThrow();
    List<LogRecord> records = batch.field("records").list(LogRecord::read);
    boolean ended = batch.field("ended").flag();

    try {
      records.forEach(this::publish);
    } finally {
      if (!ended) {
        follow();
      }
    }
  }

  private void publish(LogRecord record) {
    LOGGER.log(record.level(), record.message());

    // The JDK's logging removes its handlers in a shutdown hook of its own. Check after logging,
    // because the shutdown may have begun in the meantime.
    if (warnsOfLock(record) && isShuttingDown()) {
      System.err.println("fairlock: " + record.message());
    }

    try {
      listener.accept(record);
    } catch (RuntimeException e) {
      logFailure("log listener", e);
    }
  }

  /** Selects the records that the native library prints if the JVM exits before they are logged. */
  private static boolean warnsOfLock(LogRecord record) {
    boolean concernsLock = record.key() != null || record.event().equals("locks_held");
    return record.level() == System.Logger.Level.WARNING && concernsLock;
  }

  private static boolean isShuttingDown() {
    try {
      // The logging thread is not a hook, so this removes nothing.
      Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
      return false;
    } catch (IllegalStateException e) {
      return true;
    }
  }
}
