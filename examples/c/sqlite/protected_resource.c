/*
 * ../protected_resource.c with the counter in SQLite 3.38 or later, using the fenced transactions
 * of docs/fencing.md. Link with -lsqlite3. The optional argument is the path of a new database.
 */

#include <fairlock.h>
#include <inttypes.h>
#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static sqlite3 *db;

static void fail(const char *message)
{
    fprintf(stderr, "error: %s\n", message);
    exit(EXIT_FAILURE);
}

static void execute(const char *sql)
{
    if (sqlite3_exec(db, sql, nullptr, nullptr, nullptr) != SQLITE_OK)
        fail(sqlite3_errmsg(db));
}

static sqlite3_stmt *prepare(const char *sql)
{
    sqlite3_stmt *statement;
    if (sqlite3_prepare_v2(db, sql, -1, &statement, nullptr) != SQLITE_OK)
        fail(sqlite3_errmsg(db));
    return statement;
}

/* Runs and frees a statement. Returns the first column of its first row, or -1 without a row. */
static int64_t run(sqlite3_stmt *statement)
{
    int64_t value = sqlite3_step(statement) == SQLITE_ROW ? sqlite3_column_int64(statement, 0) : -1;
    if (sqlite3_finalize(statement) != SQLITE_OK)
        fail(sqlite3_errmsg(db));
    return value;
}

static fairlock_fence_sql *fence_for(const fairlock_lock *lock)
{
    fairlock_fence_sql *fence;
    if (fairlock_lock_fence_sql(lock, "sqlite", &fence) != FAIRLOCK_OK)
        fail(fairlock_last_error());
    return fence;
}

/* Begins a transaction, or returns false if a later holder has claimed the key. */
static bool begin_fenced(const fairlock_fence_sql *fence)
{
    execute("BEGIN");
    if (sqlite3_exec(db, fence->check, nullptr, nullptr, nullptr) == SQLITE_OK)
        return true;
    if (!strstr(sqlite3_errmsg(db), "stale fencing token"))
        fail(sqlite3_errmsg(db));
    execute("ROLLBACK");
    return false;
}

static int64_t counter_read(const fairlock_fence_sql *fence)
{
    if (!begin_fenced(fence))
        fail("stale token");
    int64_t value = run(prepare("SELECT value FROM counter"));
    execute("COMMIT");
    return value;
}

static bool counter_write(const fairlock_fence_sql *fence, int64_t value)
{
    if (!begin_fenced(fence))
        return false;
    sqlite3_stmt *update = prepare("UPDATE counter SET value = ?");
    sqlite3_bind_int64(update, 1, value);
    run(update);
    execute("COMMIT");
    return true;
}

static fairlock_lock *acquire(fairlock_client *client, uint64_t lease_ms)
{
    fairlock_lock *lock;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = lease_ms;
    if (fairlock_acquire(client, "counter", FAIRLOCK_NUL_TERMINATED, &options, &lock) != FAIRLOCK_OK)
        fail(fairlock_last_error());
    return lock;
}

int main(int argc, char **argv)
{
    if (sqlite3_open(argc > 1 ? argv[1] : ":memory:", &db) != SQLITE_OK)
        fail(sqlite3_errmsg(db));
    execute("CREATE TABLE counter AS SELECT 0 AS value");
    fairlock_client *client;
    if (fairlock_client_open(nullptr, nullptr, &client) != FAIRLOCK_OK)
        fail(fairlock_last_error());

    fairlock_lock *slow = acquire(client, 500);
    fairlock_fence_sql *slow_fence = fence_for(slow);
    execute(slow_fence->table); /* An application creates it in a migration. */
    execute(slow_fence->claim); /* Once for each grant, outside a transaction. */
    int64_t slow_value = counter_read(slow_fence);
    printf("slow writer read %" PRId64 " with token %" PRIu64 "\n", slow_value,
           fairlock_lock_token(slow));

    /* Granted when the slow writer's lease expires. */
    fairlock_lock *fast = acquire(client, 30000);
    fairlock_fence_sql *fast_fence = fence_for(fast);
    execute(fast_fence->claim);
    int64_t fast_value = counter_read(fast_fence);
    printf("fast writer read %" PRId64 " with token %" PRIu64 "\n", fast_value,
           fairlock_lock_token(fast));

    bool slow_ok = counter_write(slow_fence, slow_value + 1);
    printf("slow write %s\n", slow_ok ? "accepted" : "rejected");
    bool fast_ok = counter_write(fast_fence, fast_value + 1);
    printf("fast write %s\n", fast_ok ? "accepted" : "rejected");

    printf("accepted increments: %d, counter: %" PRId64 "\n", slow_ok + fast_ok,
           counter_read(fast_fence));
    fairlock_fence_sql_free(slow_fence);
    fairlock_fence_sql_free(fast_fence);
    fairlock_release(slow); /* Frees the handle and returns FAIRLOCK_LOCK_LOST. */
    if (fairlock_release(fast) != FAIRLOCK_OK)
        fail(fairlock_last_error());
    fairlock_client_close(client);
    sqlite3_close(db);
    return 0;
}
