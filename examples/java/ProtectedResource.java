// Protects a read-modify-write with fencing tokens (docs/fencing.md).
//
// A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
// lock and reads the same value. Then both write, the slow one first. The counter must reject that
// write, or an increment is lost.

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import java.time.Duration;

class ProtectedResource {
  /** Stores the highest token with its data. */
  static final class Counter {
    private long highestToken;
    private long value;

    synchronized long read(long token) {
      // Step 1: record the token, then read. Earlier holders can no longer write.
      highestToken = Math.max(highestToken, token);
      return value;
    }

    synchronized boolean write(long token, long newValue) {
      // Step 2: check the token and write, atomically.
      if (token < highestToken) {
        return false;
      }
      highestToken = token;
      value = newValue;
      return true;
    }
  }

  static final Counter counter = new Counter();
  static int accepted;

  static void tryWrite(String name, long token, long value) {
    if (counter.write(token, value)) {
      accepted++;
      System.out.println(name + " write accepted");
    } else {
      System.out.println(name + " write rejected");
    }
  }

  public static void main(String[] args) throws InterruptedException {
    try (var client = FairlockClient.builder().build()) {
      var slow = client.lock("counter", LockOptions.defaults().lease(Duration.ofMillis(500)));
      long slowValue = counter.read(slow.token());
      System.out.println("slow writer read " + slowValue + " with token " + slow.token());

      // Granted when the slow writer's lease expires.
      try (var fast = client.lock("counter")) {
        long fastValue = counter.read(fast.token());
        System.out.println("fast writer read " + fastValue + " with token " + fast.token());

        tryWrite("slow", slow.token(), slowValue + 1);
        tryWrite("fast", fast.token(), fastValue + 1);

        long value = counter.read(fast.token());
        System.out.println("accepted increments: " + accepted + ", counter: " + value);
      }
    }
  }
}
