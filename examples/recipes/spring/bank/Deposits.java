package bank;

import io.fairlock.spring.CurrentLock;
import io.fairlock.spring.FencedTransactionTemplate;
import io.fairlock.spring.Locked;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;

@Service
class Deposits {
  private final FencedTransactionTemplate fenced;
  private final JdbcTemplate db;

  Deposits(FencedTransactionTemplate fenced, JdbcTemplate db) {
    this.fenced = fenced;
    this.db = db;
  }

  @Locked(key = "'account:' + #id", maxWait = "5s", throwOnLost = false)
  public long deposit(long id, long amount) {
    var lock = CurrentLock.get("account:" + id);
    String query = "SELECT balance FROM accounts WHERE id = ?";
    long balance = fenced.execute(lock, status -> db.queryForObject(query, Long.class, id));
    // Slow work, such as a fraud check, goes here.
    return fenced.execute(
        lock,
        status -> {
          db.update("INSERT INTO deposits (account, amount) VALUES (?, ?)", id, amount);
          db.update("UPDATE accounts SET balance = ? WHERE id = ?", balance + amount, id);
          return balance + amount;
        });
  }
}
