/*
 * ../protected_resource.c with the counter in SQLite 3.35 or later, using the fenced transactions
 * of docs/fencing.md. Link with -lsqlite3. The optional argument is the path of a new database.
 */

#include <fairlock.h>
#include <inttypes.h>
#include <sqlite3.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>

static const char TABLE[] =
    "CREATE TABLE fairlock_fence (name blob PRIMARY KEY, token integer NOT NULL)";
static const char CLAIM[] =
    "INSERT INTO fairlock_fence (name, token) VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET token = excluded.token WHERE fairlock_fence.token < excluded.token";
static const char CHECK[] =
    "UPDATE fairlock_fence SET token = token WHERE name = ? AND token = ? RETURNING token";

static sqlite3 *db;

static void fail(const char *message)
{
    fprintf(stderr, "error: %s\n", message);
    exit(EXIT_FAILURE);
}

static sqlite3_stmt *prepare(const char *sql)
{
    sqlite3_stmt *statement;
    if (sqlite3_prepare_v2(db, sql, -1, &statement, NULL) != SQLITE_OK)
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

/* Runs CLAIM or CHECK. The name is a blob: the client's namespace, followed by the key. */
static int64_t run_for_lock(const char *sql, const fairlock_lock *lock)
{
    const char *prefix = getenv("FAIRLOCK_NAMESPACE"); /* Or key_namespace, if you set that. */
    size_t key_length;
    const char *key = fairlock_lock_key(lock, &key_length);
    sqlite3_str *name = sqlite3_str_new(db);
    sqlite3_str_appendall(name, prefix ? prefix : "");
    sqlite3_str_append(name, key, (int)key_length);
    int length = sqlite3_str_length(name);

    sqlite3_stmt *statement = prepare(sql);
    sqlite3_bind_blob(statement, 1, sqlite3_str_finish(name), length, sqlite3_free);
    sqlite3_bind_int64(statement, 2, (int64_t)fairlock_lock_token(lock));
    return run(statement);
}

/* Begins a transaction, or returns false if a later holder has claimed the key. */
static bool begin_fenced(const fairlock_lock *lock)
{
    /* The claim commits on its own, so that a rollback of the transaction cannot undo it. */
    run_for_lock(CLAIM, lock);
    run(prepare("BEGIN"));
    if (run_for_lock(CHECK, lock) >= 0)
        return true;
    run(prepare("ROLLBACK"));
    return false;
}

static int64_t counter_read(const fairlock_lock *lock)
{
    if (!begin_fenced(lock))
        fail("stale token");
    int64_t value = run(prepare("SELECT value FROM counter"));
    run(prepare("COMMIT"));
    return value;
}

static bool counter_write(const fairlock_lock *lock, int64_t value)
{
    if (!begin_fenced(lock))
        return false;
    sqlite3_stmt *update = prepare("UPDATE counter SET value = ?");
    sqlite3_bind_int64(update, 1, value);
    run(update);
    run(prepare("COMMIT"));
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
    run(prepare(TABLE));
    run(prepare("CREATE TABLE counter AS SELECT 0 AS value"));
    fairlock_client *client;
    if (fairlock_client_open(NULL, NULL, &client) != FAIRLOCK_OK)
        fail(fairlock_last_error());

    fairlock_lock *slow = acquire(client, 500);
    int64_t slow_value = counter_read(slow);
    printf("slow writer read %" PRId64 " with token %" PRIu64 "\n", slow_value,
           fairlock_lock_token(slow));

    /* Granted when the slow writer's lease expires. */
    fairlock_lock *fast = acquire(client, 30000);
    int64_t fast_value = counter_read(fast);
    printf("fast writer read %" PRId64 " with token %" PRIu64 "\n", fast_value,
           fairlock_lock_token(fast));

    bool slow_ok = counter_write(slow, slow_value + 1);
    printf("slow write %s\n", slow_ok ? "accepted" : "rejected");
    bool fast_ok = counter_write(fast, fast_value + 1);
    printf("fast write %s\n", fast_ok ? "accepted" : "rejected");

    printf("accepted increments: %d, counter: %" PRId64 "\n", slow_ok + fast_ok, counter_read(fast));
    fairlock_release(slow); /* Frees the handle and returns FAIRLOCK_LOCK_LOST. */
    if (fairlock_release(fast) != FAIRLOCK_OK)
        fail(fairlock_last_error());
    fairlock_client_close(client);
    sqlite3_close(db);
    return 0;
}
