package bank;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import io.fairlock.StaleTokenException;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.support.TransactionTemplate;

/** Runs the example bank, whose data.sql creates account 1 with a balance of 0. */
@Timeout(60)
class DepositsTest {
  // A deposit commits three times: the claim of its key in the fence table, a read and a write.
  static final int DEPOSIT_READ = 2;
  static final int DEPOSIT_WRITE = 3;

  // A transfer commits its claim, and then its writes.
  static final int TRANSFER_WRITE = 2;

  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();

  @AutoClose
  final ConfigurableApplicationContext context =
      SpringApplication.run(Bank.class, "--fairlock.servers=" + server.address());

  final FairlockClient client = context.getBean(FairlockClient.class);
  final Deposits deposits = context.getBean(Deposits.class);
  final JdbcTemplate db = context.getBean(JdbcTemplate.class);

  @Test
  void depositsAddUp() {
    assertEquals(10, deposits.deposit(/* id= */ 1, /* amount= */ 10));
    assertEquals(15, deposits.deposit(/* id= */ 1, /* amount= */ 5));
    assertFalse(client.locked("account:1"));
  }

  @Test
  void refusesToJoinATransaction() {
    var caller = context.getBean(TransactionTemplate.class);
    var error =
        assertThrows(
            IllegalStateException.class, () -> caller.execute(status -> deposits.deposit(1, 10)));
    assertTrue(error.getMessage().contains("inside a transaction"), error.getMessage());
  }

  @Test
  void staleHolderWritesNothing() {
    // Between the read and the write, a later holder claims the key with a higher token.
    afterCommit(DEPOSIT_READ, () -> db.update("UPDATE fairlock_fence SET token = token + 1"));
    assertThrows(StaleTokenException.class, () -> deposits.deposit(1, 10));
    assertEquals(0, db.queryForObject("SELECT count(*) FROM deposits", Long.class));
  }

  @Test
  void lossAfterTheCommitIsNotAFailure() {
    var lost = new AtomicBoolean();
    afterCommit(DEPOSIT_WRITE, () -> lost.set(client.forceRelease("account:1")));

    assertEquals(10, deposits.deposit(1, 10));
    assertTrue(lost.get());
  }

  @Test
  void transferSurvivesALossAfterTheCommitAndReleasesBothAccounts() throws Exception {
    db.update("INSERT INTO accounts VALUES (2, 10)");
    var lost = new AtomicBoolean();
    afterCommit(TRANSFER_WRITE, () -> lost.set(client.forceRelease("account:1")));

    context.getBean(Transfers.class).transfer(/* from= */ 2, /* to= */ 1, /* amount= */ 3);
    assertTrue(lost.get());

    // A deposit of nothing needs the account's lock, and returns its balance. It waits for at most
    // 5 s, so it would time out before the default lease of 30 s could expire.
    assertEquals(3, deposits.deposit(1, 0));
    assertEquals(7, deposits.deposit(2, 0));
  }

  @Test
  void listenerDepositsAfterTheCommit() throws Exception {
    db.update("INSERT INTO accounts VALUES (2, 0)");
    var caller = context.getBean(TransactionTemplate.class);

    // The opening of account 2 is rolled back, and then that of account 1 is committed.
    caller.executeWithoutResult(status -> {
      context.publishEvent(new Bonuses.AccountOpened(2));
      status.setRollbackOnly();
    });
    caller.executeWithoutResult(status -> context.publishEvent(new Bonuses.AccountOpened(1)));

    // The listener pays on the executor's threads, so let them finish.
    var executor = context.getBean(ThreadPoolTaskExecutor.class).getThreadPoolExecutor();
    executor.shutdown();
    assertTrue(executor.awaitTermination(30, TimeUnit.SECONDS));

    // Only the committed account has received the bonus of 10.
    var balances = db.queryForList("SELECT balance FROM accounts ORDER BY id", Long.class);
    assertEquals(List.of(10L, 0L), balances);
  }

  /** Runs {@code action} after the given commit, counting from 1. */
  void afterCommit(int number, Runnable action) {
    var commits = new AtomicInteger();
    var listener =
        new TransactionExecutionListener() {
          @Override
          public void afterCommit(TransactionExecution transaction, Throwable failure) {
            int commit = commits.incrementAndGet();
            if (commit == number) {
              action.run();
            }
          }
        };
    context.getBean(ConfigurableTransactionManager.class).addListener(listener);
  }
}
