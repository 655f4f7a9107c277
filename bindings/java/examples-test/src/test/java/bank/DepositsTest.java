package bank;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import io.fairlock.FairlockClient;
import io.fairlock.Server;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.springframework.boot.SpringApplication;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.dao.OptimisticLockingFailureException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.support.TransactionTemplate;

@Timeout(60)
class DepositsTest {
  @AutoClose final Server server = Server.builder().listen("127.0.0.1:0").start();

  @AutoClose
  final ConfigurableApplicationContext context =
      SpringApplication.run(Bank.class, "--fairlock.servers=" + server.address());

  final FairlockClient client = context.getBean(FairlockClient.class);
  final Deposits deposits = context.getBean(Deposits.class);
  final JdbcTemplate db = context.getBean(JdbcTemplate.class);

  @Test
  void commitsBeforeItReleases() throws Exception {
    var locked = new ArrayList<Boolean>();
    afterCommitOf("recordDeposit", () -> locked.add(client.locked("account:1")));
    assertEquals(10, deposits.deposit(1, 10));
    assertEquals(15, deposits.deposit(1, 5));
    assertEquals(List.of(true, true), locked);
    assertFalse(client.locked("account:1"));
  }

  @Test
  void refusesToJoinATransaction() {
    context
        .getBean(TransactionTemplate.class)
        .executeWithoutResult(
            transaction ->
                assertThrows(
                    IllegalTransactionStateException.class, () -> deposits.deposit(1, 10)));
  }

  @Test
  void staleHolderIsRolledBack() {
    afterCommitOf("readBalance", () -> db.update("UPDATE accounts SET token = token + 1"));
    assertThrows(OptimisticLockingFailureException.class, () -> deposits.deposit(1, 10));
    assertEquals(0, db.queryForObject("SELECT count(*) FROM deposits", Long.class));
  }

  @Test
  void lossAfterTheCommitIsNotAFailure() throws Exception {
    afterCommitOf("recordDeposit", () -> client.forceRelease("account:1"));
    assertEquals(10, deposits.deposit(1, 10));
  }

  void afterCommitOf(String method, Runnable action) {
    var listener =
        new TransactionExecutionListener() {
          @Override
          public void afterCommit(TransactionExecution transaction, Throwable failure) {
            if (transaction.getTransactionName().endsWith(method)) {
              action.run();
            }
          }
        };
    context.getBean(ConfigurableTransactionManager.class).addListener(listener);
  }
}
