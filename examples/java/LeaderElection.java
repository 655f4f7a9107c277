// Elects a leader. The other candidates wait, and take over in the order of their campaigns.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease.
// A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
// On SIGTERM, the JVM resigns after its shutdown hooks have run and its threads have stopped.

import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockLostException;
import io.fairlock.LockOptions;
import java.time.Duration;

class LeaderElection {
  static void lead(String name, LockHandle leadership, int steps) throws InterruptedException {
    try (leadership) {
      System.out.println(name + " is the leader");
      for (int step = 0; step < steps; step++) {
        leadership.check();
        Thread.sleep(50); // The leader's work.
      }
      System.out.println(name + " steps down");
    } catch (LockLostException e) {
      System.out.println(name + " lost the lock");
    }
  }

  public static void main(String[] args) throws InterruptedException {
    // If the leader crashes, the next candidate takes over when the lease expires.
    var options = LockOptions.defaults().lease(Duration.ofSeconds(1));
    try (var alpha = FairlockClient.builder().build();
        var beta = FairlockClient.builder().build()) {
      // Let alpha win, so that the output is deterministic.
      var alphaLeads = alpha.election("leader").campaign("alpha", options);
      var betaLeads = beta.election("leader").campaignAsync("beta", options);
      lead("alpha", alphaLeads, 25);
      lead("beta", betaLeads.join(), 1);
    }
  }
}
