// One candidate in an election. Run it with different names in two terminals, and stop the leader
// with Ctrl+C: the other candidate takes over.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease.
// A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).

import io.fairlock.ClientClosedException;
import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockOptions;
import io.fairlock.StaleTokenException;
import java.time.Duration;

class LeaderElection {
  static void lead(String name, LockHandle leadership) throws InterruptedException {
    System.out.println(name + " is the leader");
    try {
      while (leadership.isHeld()) {
        Thread.sleep(100); // One step of the leader's work.
      }
    } finally {
      System.out.println(name + " steps down");
      leadership.release();
    }
  }

  public static void main(String[] args) throws InterruptedException {
    if (args.length != 1) {
      System.err.println("usage: LeaderElection NAME");
      System.exit(1);
    }
    String name = args[0];
    var client = FairlockClient.builder().build();
    // On SIGTERM or Ctrl+C, close() ends the leader's loop and waits up to 1 s for it to resign.
    // Otherwise there would be no leader until the lease expires.
    Runtime.getRuntime().addShutdownHook(new Thread(client::close));

    // If the leader crashes, the next candidate takes over when the lease expires.
    var options = LockOptions.defaults().lease(Duration.ofSeconds(10));
    System.out.println(name + " is a candidate");
    try {
      while (true) {
        try {
          lead(name, client.election("leader").campaign(name, options));
        } catch (StaleTokenException e) {
          // The leadership is lost.
        }
        Thread.sleep(1000); // During a partition, the next token can be stale too.
      }
    } catch (ClientClosedException e) {
      // The process is shutting down.
    }
  }
}
