package io.fairlock;

/** The result or the failure of a request to the native library. */
final class Reply {
  private final boolean failed;
  private final Value value;

  Reply(Value reply) {
    failed = reply.field("failed").flag();
    value = reply.field("value");
  }

  boolean failed() {
    return failed;
  }

  /**
   * Returns the result, or throws the failure. The exception is created here, not on the poller's
   * thread, so that its stack trace shows the caller.
   */
  Value orThrow() {
    if (failed) {
      throw toException(value);
    }
    return value;
  }

  private static RuntimeException toException(Value failure) {
    String message = failure.field("message").text();
    String key = failure.field("key").optional(Value::text);
    boolean retryable = failure.field("retryable").flag();
    var details = new FairlockException.Details(message, key, retryable);

    return switch (failure.field("kind").text()) {
      case "argument" -> new IllegalArgumentException(message);
      case "wait_timeout" ->
          new WaitTimeoutException(
              details,
              failure.field("holder").optional(HeldLock::read),
              failure.field("position").optional(Value::number));
      case "connection_failed" -> new ConnectionFailedException(details);
      case "refused" -> new RefusedException(details, failure.field("code").text());
      case "lock_lost" ->
          new LockLostException(details, failure.field("reason").constant(LostReason.class));
      case "release_unconfirmed" -> new ReleaseUnconfirmedException(details);
      case "stale_token" -> new StaleTokenException(details);
      case "closed" -> new ClientClosedException(details);
      case "server" -> new ServerException(details);
      default -> new IllegalStateException(message);
    };
  }
}
