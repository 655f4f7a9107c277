package io.fairlock;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.Socket;
import java.net.URI;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** Tests the calls that describe locks, waiters and the server. */
class QueryTest extends Fixture {
  @Test
  void queriesDescribeHoldersAndWaiters() throws Exception {
    // The holder takes four of five permits, so a request for two must wait.
    LockHandle lock = client.lock("gpu", DEFAULTS.limit(5).weight(4));
    other.async().lock("gpu", DEFAULTS.limit(5).weight(2));
    awaitWaiters("gpu", 1);

    // The holder. Its times and its address vary, so the expected record copies them.
    KeyState state = client.inspect("gpu");
    HeldLock held = state.holder();
    assertEquals(
        new HeldLock(
            "gpu",
            lock.token(),
            HeldLock.State.HELD,
            Mode.PERMIT,
            /* limit= */ 5L,
            /* weight= */ 4,
            held.age(),
            held.remaining(),
            /* holders= */ 1,
            /* heldWeight= */ 4,
            /* waiters= */ 1,
            /* value= */ null,
            /* user= */ null,
            "first",
            held.address()),
        held);

    // Most of the default lease of 30 s remains, so this detects a swap of the two times.
    assertTrue(held.age().compareTo(held.remaining()) < 0);
    assertEquals(1, state.waiters());
    assertEquals(lock.token(), client.holders("gpu").first().get(0).token());

    // The waiter.
    Waiter waiter = client.waiters("gpu").first().get(0);
    assertEquals(
        new Waiter(
            /* position= */ 1,
            waiter.waited(),
            Mode.PERMIT,
            /* limit= */ 5L,
            /* weight= */ 2,
            /* user= */ null,
            "other",
            waiter.address()),
        waiter);

    // A key that is not held.
    assertEquals(new KeyState(/* holder= */ null, /* waiters= */ 0), client.inspect("free"));

    // The server.
    Status status = client.status();
    assertEquals("active", status.role());
    assertEquals(1, status.held());
    assertEquals(1, status.waiting());
    assertEquals(server.address(), status.active());
    assertNull(status.voters());
    assertFalse(status.preemptionSuspended());
  }

  @Test
  void setIsListedAsOneLockPerKey() throws Exception {
    LockHandle set = client.lockAll(List.of("b", "aé"));
    assertEquals(List.of("aé", "b"), set.keys());
    assertEquals(2, client.locks("").locks().size());

    // Two pages of one row have both keys, in an unspecified order.
    LockPage page = client.locks("", /* after= */ null, /* limit= */ 1);
    HeldLock first = page.locks().get(0);
    HeldLock second = client.locks("", page.next(), /* limit= */ 1).locks().get(0);
    assertEquals(
        Map.of("aé", set.tokenFor("aé"), "b", set.tokenFor("b")),
        Map.of(first.key(), first.token(), second.key(), second.token()));

    // Another set cannot share a key with it.
    assertEquals(Optional.empty(), other.tryLockAll(List.of("b", "c")));
  }

  @Test
  void listingPagesThroughKeysThatAreNotText() throws Exception {
    var address = URI.create("//" + server.address());
    try (var socket = new Socket(address.getHost(), address.getPort())) {
      // The client cannot send the keys 0xfe and 0xff, so acquire them with "A key lease wait".
      socket.getOutputStream().write("A \u00fe 30 -\nA \u00ff 30 -\n".getBytes(ISO_8859_1));
      await(() -> client.locks("").locks().size() == 2);

      // Both keys decode to the replacement character, so a cursor cannot be a decoded key.
      LockPage first = client.locks("", /* after= */ null, /* limit= */ 1);
      LockPage second = client.locks("", first.next(), /* limit= */ 1);
      assertEquals("\ufffd", first.locks().get(0).key());
      assertNotEquals(first.locks().get(0).token(), second.locks().get(0).token());
      assertEquals(List.of(), client.locks("", second.next(), /* limit= */ 1).locks());
    }

    // A key is not a cursor.
    assertThrows(IllegalArgumentException.class, () -> client.locks("", "order:1", /* limit= */ 1));
  }
}
