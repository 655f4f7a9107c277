package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import java.util.ArrayList;
import java.util.List;
import java.util.logging.Logger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.springframework.transaction.support.TransactionTemplate;

/**
 * Tests the warnings about locks that are acquired where they could lose updates. An application
 * logs each warning only once, so each test starts its own.
 */
class WarningsTest extends ShopFixture {
  /** The value of the private {@code TransactionWarning.MAX_WARNINGS}. */
  static final int MAX_WARNINGS = 100;

  final Logger logger = Logger.getLogger("io.fairlock");
  final List<String> warnings = new ArrayList<>();

  @AfterEach
  void stopRecording() {
    logger.setFilter(null);
  }

  @Test
  void warnsOnceOfEachHazard() {
    try (var fresh = startApplication("fresh.db")) {
      recordWarnings();
      Runnable lock = () -> fresh.getBean(FairlockClient.class).tryLock("key").get().close();

      // These uses are safe: no transaction, a transaction inside the lock, and a view without
      // entities.
      lock.run();
      fresh.getBean(Orders.class).runInTransaction(() -> {});
      openInView(factory, lock);
      assertEquals(List.of(), warnings);

      // Each hazard occurs twice: a lock inside a transaction, and a lock after the view has loaded
      // an entity. The starter inspects the thread, so the fixture's EntityManager counts too.
      for (int i = 0; i < 2; i++) {
        fresh.getBean(TransactionTemplate.class).executeWithoutResult(status -> lock.run());
        openInView(
            factory,
            () -> {
              account();
              lock.run();
            });
      }
    }

    assertEquals(2, warnings.size());
    assertTrue(warnings.get(0).contains("@Locked"));
    assertTrue(warnings.get(1).contains("spring.jpa.open-in-view=false"));
  }

  @Test
  void warnsOnceForEachPlaceUpToALimit() {
    try (var fresh = startApplication("places.db")) {
      recordWarnings();
      var client = fresh.getBean(FairlockClient.class);
      var transactions = fresh.getBean(TransactionTemplate.class);

      // A place is a line of code. These are two places, whatever the keys.
      for (String key : List.of("a", "b", "c")) {
        transactions.executeWithoutResult(status -> {
          client.tryLock("cache:" + key).get().close();
          client.tryLock("account:" + key).get().close();
        });
      }
      assertEquals(2, warnings.size());

      // Many @Transactional methods can lock through one line of a utility, so each transaction
      // name is a place too. With the two above, these exceed the limit.
      for (int i = 0; i < MAX_WARNINGS; i++) {
        transactions.setName("method" + i);
        transactions.executeWithoutResult(status -> client.tryLock("key").get().close());
      }
      assertEquals(MAX_WARNINGS, warnings.size());
    }
  }

  @Test
  void warnsOfALockAfterTheCommit() {
    try (var fresh = startApplication("callback.db")) {
      recordWarnings();
      Runnable lock = () -> fresh.getBean(FairlockClient.class).tryLock("key").get().close();
      var transactions = fresh.getBean(TransactionTemplate.class);
      transactions.executeWithoutResult(status -> afterCompletion(lock));
    }

    // The warning includes the remedy for a listener.
    assertEquals(1, warnings.size());
    assertTrue(warnings.get(0).contains("REQUIRES_NEW"));
  }

  /** Collects the messages that come with a stack trace, and keeps all records out of the log. */
  void recordWarnings() {
    logger.setFilter(record -> {
      if (record.getThrown() != null) {
        warnings.add(record.getMessage());
      }
      return false;
    });
  }
}
