// Acquires a lock, prints its fencing token and releases it.

import io.fairlock.FairlockClient;
import io.fairlock.LockOptions;
import java.time.Duration;

class FirstLock {
  public static void main(String[] args) throws InterruptedException {
    var options = LockOptions.defaults().maxWait(Duration.ofSeconds(5));
    try (var client = FairlockClient.builder().build(); // FAIRLOCK_SERVERS, or 127.0.0.1:7420
        var lock = client.lock("order:42", options)) {
      System.out.println("acquired order:42 with token " + lock.token());
    }
    System.out.println("released order:42");
  }
}
