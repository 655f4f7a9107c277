package bank;

import io.fairlock.FairlockClient;
import io.fairlock.spring.FencedTransactionTemplate;
import java.util.List;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.stereotype.Service;

@Service
class Transfers {
  private final FairlockClient client;
  private final FencedTransactionTemplate fenced;
  private final JdbcTemplate db;

  Transfers(FairlockClient client, FencedTransactionTemplate fenced, JdbcTemplate db) {
    this.client = client;
    this.fenced = fenced;
    this.db = db;
  }

  public void transfer(long from, long to, long amount) throws InterruptedException {
    var locks = client.lockAll(List.of("account:" + from, "account:" + to));
    try {
      fenced.execute(
          locks,
          status -> {
            db.update("UPDATE accounts SET balance = balance - ? WHERE id = ?", amount, from);
            db.update("UPDATE accounts SET balance = balance + ? WHERE id = ?", amount, to);
            return null;
          });
    } finally {
      locks.releaseAsync(); // close() would throw for a loss after the commit.
    }
  }
}
