// Protects a read-modify-write with fencing tokens (docs/fencing.md).
//
// A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
// lock and reads the same value. Then both write, the slow one first. The counter must reject that
// write, or an increment is lost.

import io.fairlock.FairlockClient;
import io.fairlock.Fence;
import io.fairlock.LockOptions;
import io.fairlock.StaleTokenException;
import java.time.Duration;

class ProtectedResource {
  static final class Counter {
    private final Fence fence = new Fence();
    private long value;

    synchronized long read(long token) {
      // Step 1: record the token, then read. Earlier holders can no longer write.
      fence.check("counter", token);
      return value;
    }

    synchronized void write(long token, long newValue) {
      // Step 2: check the token and write, atomically.
      fence.check("counter", token);
      value = newValue;
    }
  }

  static final Counter counter = new Counter();
  static int accepted;

  static void tryWrite(String name, long token, long value) {
    try {
      counter.write(token, value);
      accepted++;
      System.out.println(name + " write accepted");
    } catch (StaleTokenException e) {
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
