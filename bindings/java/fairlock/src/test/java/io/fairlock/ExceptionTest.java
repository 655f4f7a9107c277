package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.Arrays;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** Tests what an exception reports to its caller. */
class ExceptionTest extends Fixture {
  @Test
  void constructedExceptionsAreRetryableLikeRealOnes() {
    assertTrue(new WaitTimeoutException("test").isRetryable());
    assertTrue(new ConnectionFailedException("test").isRetryable());
    assertTrue(new ReleaseUnconfirmedException("test").isRetryable());
    assertTrue(new RefusedException("test", "busy").isRetryable());
    assertFalse(new RefusedException("test", "auth").isRetryable());
    assertFalse(new LockLostException("test", LostReason.TAKEN).isRetryable());
  }

  @Test
  void exceptionHasItsKeyAndTheStackOfTheCaller() throws Exception {
    try (var held = other.lock("k")) {
      var timeout =
          assertThrows(
              WaitTimeoutException.class,
              () -> client.lock("k", DEFAULTS.maxWait(Duration.ofMillis(1))));
      assertEquals(Optional.of("k"), timeout.key());
      assertTrue(timeout.isRetryable());
      assertTrue(Arrays.toString(timeout.getStackTrace()).contains("ExceptionTest"));
    }
  }
}
