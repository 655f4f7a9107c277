package io.fairlock;

import org.jspecify.annotations.Nullable;

/**
 * The statements that fence the transactions of one grant, for any driver or ORM. They have no
 * parameters, and their results need not be read. See docs/fencing.md, and "Fenced transactions" in
 * docs/semantics.md. With JDBC or Spring, prefer {@link FencedTransaction} or the starter's
 * template.
 *
 * <pre>{@code
 * FenceSql fence = lock.fenceSql("postgresql");
 * statement.execute(fence.claim());
 * connection.setAutoCommit(false);
 * statement.execute(fence.check());
 * statement.execute("UPDATE invoices SET paid = true WHERE id = 42");
 * connection.commit();
 * }</pre>
 *
 * @param table creates the table {@code fairlock_fence}; it is the same for every lock
 * @param claim records the grant's tokens; run it once after the acquire, in autocommit mode
 * @param check fails with "stale fencing token" unless the table has the grant's tokens, and limits
 *     the transaction's idle time to the lease; run it first in every transaction
 * @param reset for MySQL and MariaDB, restores the connection's idle limit; run it after the commit
 *     or rollback
 */
public record FenceSql(String table, String claim, String check, @Nullable String reset) {
  static FenceSql read(Value record) {
    return new FenceSql(
        record.field("table").text(),
        record.field("claim").text(),
        record.field("check").text(),
        record.field("reset").optional(Value::text));
  }
}
