package io.fairlock;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.function.Consumer;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

/** Tests how options are validated, compared and printed. */
class OptionsTest extends Fixture {
  @Test
  void invalidArgumentsNameTheJavaOption() {
    Duration second = Duration.ofSeconds(1);
    Duration overAYear = Duration.ofDays(400);

    // Values that are invalid by themselves.
    assertInvalid("unpaired surrogate", () -> client.tryLock("a\ud83d"));
    assertInvalid("lease must not be negative", () -> DEFAULTS.lease(second.negated()));
    assertInvalid("maxWait must be", () -> client.lock("k", DEFAULTS.maxWait(overAYear)));
    assertInvalid("limit must be positive", () -> client.lock("k", DEFAULTS.limit(-1)));
    assertInvalid("token must be positive", () -> client.release("k", -1));

    // Options that conflict with each other or with the call.
    assertInvalid(
        "maxHold requires keepAlive",
        () -> client.lock("k", DEFAULTS.keepAlive(false).maxHold(second)));
    assertInvalid(
        "maxWait and deadlineNanoTime do not apply",
        () -> client.tryLock("k", DEFAULTS.maxWait(second)));
    assertInvalid(
        "maxWait and deadlineNanoTime cannot",
        () -> client.lock("k", DEFAULTS.deadlineNanoTime(0).maxWait(second)));

    // A certificate without its key, and an unknown setting of the server.
    assertInvalid("certFile", () -> builder().certFile(Path.of("client.pem")).build());
    assertInvalid("no_such_setting", () -> Server.builder().set("no_such_setting", "1").start());
  }

  private static void assertInvalid(String partOfMessage, Executable call) {
    String message = assertThrows(IllegalArgumentException.class, call).getMessage();
    assertTrue(message.contains(partOfMessage), message);
  }

  @Test
  void optionsAreValues() {
    // The order of the calls does not matter. The numbers are arbitrary.
    Consumer<LostReason> listener = reason -> {};
    LockOptions options = DEFAULTS.limit(2).deadlineNanoTime(7).onLost(listener);
    LockOptions same = DEFAULTS.onLost(listener).deadlineNanoTime(7).limit(2);
    assertEquals(options, same);
    assertEquals(options.hashCode(), same.hashCode());

    assertNotEquals(options, options.limit(3));
    assertNotEquals(options, options.deadlineNanoTime(8));
    assertNotEquals(options, options.onLost(reason -> {}));

    assertEquals(
        "LockOptions{deadlineNanoTime=7, limit=2}",
        DEFAULTS.limit(2).deadlineNanoTime(7).toString());
    assertEquals("LockOptions{lease=PT5S}", DEFAULTS.lease(Duration.ofSeconds(5)).toString());
  }

  @Test
  void printingShowsNoSecret() {
    String secret = "correct-horse-battery";
    var serverBuilder = Server.builder().listen("127.0.0.1:0").set("secret", secret);
    try (var secured = serverBuilder.start()) {
      String url = "fairlock://:" + secret + "@" + secured.address();
      // The secret is given as an option, and then within a URL.
      for (var builder : List.of(builder().secret(secret), builder().servers(url))) {
        try (var built = builder.build()) {
          String printed =
              List.of(serverBuilder, secured, builder, built, built.async()).toString();
          assertFalse(printed.contains(secret), printed);
        }
      }
    }
  }

  /** FOREVER is accepted although it exceeds the limit of a year. */
  @Test
  void foreverIsAValidWait() throws Exception {
    LockHandle lock = client.lock("k", DEFAULTS.maxWait(ChronoUnit.FOREVER.getDuration()));
    assertTrue(lock.release());
  }
}
