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

  @Test
  void lockedJoinsTheTransactionOfATest() {
    var account = new ShopFixture.Account();
    entities.persist(account);
    Runnable deposit = () -> entities.find(ShopFixture.Account.class, account.id).balance++;

    orders.runInTransaction(deposit);
    orders.supportTransaction(() -> orders.runInTransaction(deposit));
    assertEquals(2, account.balance);
  }

  @Test
  void transactionalCallerIsRefusedAsInProduction() {
    orders.runInTransaction(() -> assertRefusedInTransaction(() -> orders.run(2, () -> {})));
  }
}
