package shop;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static shop.ShopFixture.assertRefusedInTransaction;

import io.fairlock.Server;
import jakarta.persistence.EntityManager;
import jakarta.persistence.PersistenceContext;
import java.nio.file.Path;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.test.context.DynamicPropertyRegistry;
import org.springframework.test.context.DynamicPropertySource;
import org.springframework.test.context.junit.jupiter.SpringJUnitConfig;
import org.springframework.transaction.annotation.Transactional;

/** Calls locked methods as an application's {@code @Transactional} test does. */
@SpringJUnitConfig(ShopFixture.Application.class)
@DirtiesContext
@Transactional
@Timeout(120)
class TestTransactionTest {
  @TempDir static Path directory;
  @AutoClose static final Server server = Server.builder().listen("127.0.0.1:0").start();

  @Autowired ShopFixture.Orders orders;
  @PersistenceContext EntityManager entities;

  @DynamicPropertySource
  static void configure(DynamicPropertyRegistry properties) {
    properties.add("url", () -> "jdbc:sqlite:" + directory.resolve("shop.db"));
    properties.add("fairlock.servers", server::address);
  }

  /** {@code @Locked} is normally refused inside a transaction, which would rule out such tests. */
  @Test
  void lockedJoinsTheTransactionOfATest() {
    var account = new ShopFixture.Account();
    entities.persist(account);
    Runnable deposit = () -> entities.find(ShopFixture.Account.class, account.id).balance++;

    orders.runInTransaction(deposit);

    // A SUPPORTS method only joins the test's transaction, so it may be the caller too.
    orders.supportTransaction(() -> orders.runInTransaction(deposit));

    // Both deposits have changed the test's own entity, so they ran in its transaction.
    assertEquals(2, account.balance);
  }

  /** Only the test's transaction is exempt, not a {@code @Transactional} method inside it. */
  @Test
  void transactionalCallerIsRefusedAsInProduction() {
    orders.runInTransaction(() -> assertRefusedInTransaction(() -> orders.run(2, () -> {})));
  }
}
