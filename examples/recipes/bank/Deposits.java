package bank;

import io.fairlock.FairlockClient;
import io.fairlock.LockLostException;
import io.fairlock.LockOptions;
import java.time.Duration;
import org.springframework.stereotype.Service;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.support.TransactionSynchronizationManager;

@Service
class Deposits {
  private static final LockOptions WAIT = LockOptions.defaults().maxWait(Duration.ofSeconds(5));

  private final FairlockClient client;
  private final Accounts accounts;

  Deposits(FairlockClient client, Accounts accounts) {
    this.client = client;
    this.accounts = accounts;
  }

  long deposit(long id, long amount) throws InterruptedException {
    // A caller's transaction would commit after the release. Propagation.NEVER also refuses one,
    // but keeps the connection of an earlier query during the wait, which can exhaust the pool.
    if (TransactionSynchronizationManager.isActualTransactionActive()) {
      throw new IllegalTransactionStateException("deposit must not run in a transaction");
    }
    Long committed = null;
    try (var lock = client.lock("account:" + id, WAIT)) {
      long balance = accounts.readBalance(id, lock.token()) + amount;
      accounts.recordDeposit(id, lock.token(), amount, balance);
      committed = balance;
    } catch (LockLostException e) {
      // Ignore a loss that follows the commit, or a retry would deposit twice.
      if (committed == null) {
        throw e;
      }
    }
    return committed;
  }
}
