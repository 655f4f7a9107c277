// Elects a leader. The other candidates wait, and take over in the order of their campaigns.
//
// The client renews the lease in the background, so a leader can stay for longer than one lease.
// A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).

import io.fairlock.ClientClosedException;
import io.fairlock.FairlockClient;
import io.fairlock.LockHandle;
import io.fairlock.LockLostException;
import io.fairlock.LockOptions;
import java.time.Duration;
import java.util.concurrent.CompletionException;

class LeaderElection {
  static FairlockClient connect() {
    var client = FairlockClient.builder().build();
    // On SIGTERM or Ctrl+C, close() ends the leader's loop and waits up to 1 s for it to resign.
    // Otherwise there would be no leader until the lease expires.
    Runtime.getRuntime().addShutdownHook(new Thread(client::close));
    return client;
  }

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
    var options = LockOptions.defaults().lease(Duration.ofSeconds(10));
    try (var alpha = connect();
        var beta = connect()) {
      // Let alpha win, so that the output is deterministic.
      var alphaLeads = alpha.election("leader").campaign("alpha", options);
      var betaLeads = beta.election("leader").campaignAsync("beta", options);
      lead("alpha", alphaLeads, 25);
      lead("beta", betaLeads.join(), 1);
    } catch (CompletionException e) {
      // A shutdown ends a campaign that is still waiting.
      if (!(e.getCause() instanceof ClientClosedException)) {
        throw e;
      }
    }
  }
}
