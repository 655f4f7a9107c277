package bank;

import org.springframework.dao.OptimisticLockingFailureException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Repository;
import org.springframework.transaction.annotation.Transactional;

@Repository
class Accounts {
  private final JdbcTemplate db;

  Accounts(JdbcTemplate db) {
    this.db = db;
  }

  @Transactional
  long readBalance(long id, long token) {
    // Step 1: record the token and read. Earlier holders can no longer write.
    update("UPDATE accounts SET token = ? WHERE id = ? AND token <= ?", token, id, token);
    return db.queryForObject("SELECT balance FROM accounts WHERE id = ?", Long.class, id);
  }

  @Transactional
  void recordDeposit(long id, long token, long amount, long balance) {
    db.update("INSERT INTO deposits (account, amount) VALUES (?, ?)", id, amount);
    // Step 2: check the token and write, atomically.
    update("UPDATE accounts SET balance = ? WHERE id = ? AND token = ?", balance, id, token);
  }

  private void update(String sql, Object... values) {
    if (db.update(sql, values) == 0) {
      throw new OptimisticLockingFailureException("the account is missing or has a later holder");
    }
  }
}
