// Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md).

import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.List;
import java.util.Optional;

class LockModes {
  static String admitted(Optional<LockHandle> lock) {
    lock.ifPresent(LockHandle::close);
    return lock.isPresent() ? "yes" : "no";
  }

  public static void main(String[] args) throws InterruptedException {
    try (var client = FairlockClient.builder().build()) {
      var shared = LockOptions.defaults().shared();
      try (var first = client.lock("document", shared);
          var second = client.lock("document", shared)) {
        System.out.println("two readers, writer admitted: " + admitted(client.tryLock("document")));
      }

      var permit = LockOptions.defaults().limit(2);
      try (var first = client.lock("gpu", permit);
          var second = client.lock("gpu", permit)) {
        var third = client.tryLock("gpu", permit);
        System.out.println("two permits, third admitted: " + admitted(third));
      }

      try (var permits = client.lock("memory", LockOptions.defaults().limit(8).weight(6))) {
        System.out.println("permits in use: " + client.inspect("memory").holder().heldWeight());
      }

      var options = LockOptions.defaults().maxWait(Duration.ofSeconds(5));
      try (var set = client.lockAll(List.of("account:7", "account:3"), options)) {
        for (String key : set.keys()) {
          System.out.println("locked " + key + " with token " + set.tokenFor(key));
        }
      }
    }
  }
}
