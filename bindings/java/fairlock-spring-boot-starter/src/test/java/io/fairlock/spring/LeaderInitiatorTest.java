package io.fairlock.spring;

import static io.fairlock.spring.Applications.application;
import static io.fairlock.spring.Applications.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.HeldLock;
import io.fairlock.LockOptions;
import io.fairlock.Server;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.integration.leader.event.OnGrantedEvent;
import org.springframework.integration.support.leader.LockRegistryLeaderInitiator;

/** Runs Spring Integration's leader election as the README sets it up. */
@Timeout(LeaderInitiatorTest.TIMEOUT_SECONDS)
class LeaderInitiatorTest {
  static final long TIMEOUT_SECONDS = 60;

  /** Spring Integration's default role, which becomes the key of the election. */
  static final String ROLE = "leader";

  final List<String> peers = List.of(Server.freeAddress(), Server.freeAddress());
  @AutoClose final Server primary = startNode(0);
  @AutoClose final Server standby = startNode(1);
  @AutoClose final FairlockClient admin = FairlockClient.builder().servers(peers).build();

  @ParameterizedTest
  @ValueSource(booleans = {false, true})
  void revokedLeaderCampaignsAgain(boolean evict) throws Exception {
    try (var alpha = new Candidate();
        var beta = new Candidate()) {
      // A follower leaves the queue at every heartbeat, which could let alpha win again. Make the
      // heartbeat as long as the whole test may take.
      beta.initiator.setHeartBeatMillis(TimeUnit.SECONDS.toMillis(TIMEOUT_SECONDS));
      elect(alpha, beta);

      // The key passes to beta, and alpha learns of its loss.
      assertTrue(evict ? admin.evict(ROLE) : admin.forceRelease(ROLE));
      assertEquals("granted", beta.events.take());
      assertEquals("revoked", alpha.events.take());
      assertFalse(alpha.isLeader());

      // Alpha has campaigned again, so it succeeds beta.
      beta.initiator.stop();
      assertEquals("granted", alpha.events.take());
    }
  }

  @Test
  void leaderOutlastsAFailoverAndThenHandsOver() throws Exception {
    await(() -> admin.status().standbys().equals(List.of(peers.get(1))));
    try (var alpha = new Candidate();
        var beta = new Candidate()) {
      elect(alpha, beta);
      long token = admin.inspect(ROLE).holder().token();

      // Once beta is waiting on the new primary, alpha must still lead with the same grant.
      primary.kill();
      await(() -> admin.inspect(ROLE).waiters() == 1);
      assertEquals(token, admin.inspect(ROLE).holder().token());
      assertTrue(alpha.isLeader());
      assertNull(alpha.events.peek());
      assertNull(beta.events.peek());

      // Spring unlocks before it publishes the event, so alpha's grant has ended by then. Waiting
      // for beta would not show that, because the key also passes to it when the lease expires.
      alpha.initiator.stop();
      assertEquals("revoked", alpha.events.take());
      HeldLock holder = admin.inspect(ROLE).holder();
      assertTrue(holder == null || holder.token() != token, "alpha still holds the key");

      assertEquals("granted", beta.events.take());
    }
  }

  Server startNode(int node) {
    // A grant must reach the standby before the test kills the primary.
    return Server.builder().cluster(peers, peers.get(node)).start();
  }

  /** Starts both candidates, and returns once one leads and the other is in the queue. */
  void elect(Candidate leader, Candidate follower) throws InterruptedException {
    leader.initiator.start();
    assertEquals("granted", leader.events.take());
    assertEquals("host", admin.election(ROLE).leader().orElseThrow().value());

    follower.initiator.start();
    await(() -> admin.inspect(ROLE).waiters() == 1);
  }

  /** An application that takes part in the election, and records the events that it receives. */
  final class Candidate implements AutoCloseable {
    final BlockingQueue<String> events = new LinkedBlockingQueue<>();
    final ConfigurableApplicationContext context = application(String.join(",", peers)).run();
    final FairlockClient client = context.getBean(FairlockClient.class);
    final LockRegistryLeaderInitiator initiator =
        new LockRegistryLeaderInitiator(
            role -> client.election(role.toString()).asLock("host", LockOptions.defaults()));

    Candidate() {
      initiator.setApplicationEventPublisher(
          event -> events.add(event instanceof OnGrantedEvent ? "granted" : "revoked"));
    }

    boolean isLeader() {
      return initiator.getContext().isLeader();
    }

    @Override
    public void close() {
      initiator.destroy();
      context.close();
    }
  }
}
