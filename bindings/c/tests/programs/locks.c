/* The calls on a lock handle, from its acquire to its release. */

#define _XOPEN_SOURCE 700
#include "support.h"

static void lock_describes_its_grant_and_release_frees_the_key(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    size_t length = 99; /* Any wrong value, which the call must overwrite. */

    OK(fairlock_client_wait_connected(client));
    OK(fairlock_acquire(client, KEY("order:42"), NULL, &lock));
    CHECK_STR("order:42", fairlock_lock_key(lock, &length));
    CHECK(length == strlen("order:42"));
    CHECK_STR("order:42", fairlock_lock_key(lock, NULL));

    /* A token is positive, and fits in a signed 64-bit integer. */
    CHECK(fairlock_lock_token(lock) > 0);
    CHECK(fairlock_lock_token(lock) < (uint64_t)1 << 63);

    CHECK(fairlock_lock_lease_ms(lock) == DEFAULT_LEASE_MS);
    CHECK(fairlock_lock_remaining_ms(lock) > DEFAULT_LEASE_MS - SLACK_MS);
    CHECK(fairlock_lock_remaining_ms(lock) <= DEFAULT_LEASE_MS);
    CHECK(fairlock_lock_held(lock) == 1);

    OK(fairlock_release(lock));
    CHECK(is_free(client, KEY("order:42")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void binary_keys_are_distinct_and_returned_intact(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    char longest[MAX_KEY_BYTES];
    memset(longest, 'x', sizeof longest);
    const struct {
        const char *key;
        size_t length;
    } keys[] = {
        {KEY("a\0b")},
        {"a\0b", 1}, /* The length counts, although the bytes continue. */
        {KEY("a\nb %")},
        {KEY("\xff\xfe")},
        {longest, sizeof longest},
        {longest, sizeof longest - 1},
        {KEY("\0")},
    };
    enum { KEYS = sizeof keys / sizeof *keys };
    fairlock_lock *locks[KEYS];

    /* Holding all keys at once shows that they are distinct. */
    for (int i = 0; i < KEYS; i++) {
        size_t length;
        OK(fairlock_try_acquire(client, keys[i].key, keys[i].length, NULL, &locks[i]));
        CHECK(locks[i] != NULL);

        const char *key = fairlock_lock_key(locks[i], &length);
        CHECK(length == keys[i].length);
        CHECK(memcmp(key, keys[i].key, length) == 0);
        CHECK(key[length] == '\0');
    }

    for (int i = 0; i < KEYS; i++)
        OK(fairlock_release(locks[i]));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void try_acquire_reports_the_holder(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_lock *second = (fairlock_lock *)client; /* Not NULL, so that a call must reset it. */

    OK(fairlock_try_acquire(client, KEY("k"), NULL, &lock));
    CHECK(lock != NULL);
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK, fairlock_try_acquire(client, KEY("k"), NULL, &second));
    CHECK(second == NULL);
    CHECK_STR("k", fairlock_last_holder()->key);
    CHECK(fairlock_last_holder()->token == fairlock_lock_token(lock));

    /* Another kind of failure clears the last holder. */
    second = (fairlock_lock *)client;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_try_acquire(NULL, KEY("k"), NULL, &second));
    CHECK(fairlock_last_holder() == NULL);
    CHECK(second == NULL);

    OK(fairlock_release(second)); /* Releasing NULL does nothing. */
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void deadline_limits_the_wait(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_lock *none;
    const uint64_t decades_ms = 1000000000000; /* About 32 years. */
    const uint64_t short_wait_ms = 100;

    /*
     * A past deadline makes one attempt, however far in the past it is. The clock starts far
     * above 0, so the subtraction does not wrap.
     */
    options.deadline_ms = fairlock_now_ms() - decades_ms;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_acquire(client, KEY("k"), &options, &none));

    /* A future deadline does not end the wait early. */
    options.deadline_ms = fairlock_now_ms() + short_wait_ms;
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_acquire(client, KEY("k"), &options, &none));
    CHECK(fairlock_now_ms() >= options.deadline_ms);

    /* A deadline conflicts with try_acquire and with `wait_ms`. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_try_acquire(client, KEY("k"), &options, &none));
    options.wait_ms = 1;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &none));

    /* It must also be in range. */
    options.wait_ms = 0;
    options.deadline_ms = UINT64_MAX;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &none));

    OK(fairlock_release(lock));
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void last_reference_releases(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;

    /* The lease outlasts wait_until_free(), so only a release can free the key in time. */
    options.lease_ms = 10 * TIMEOUT_MS;
    options.keep_alive = 1;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));

    /* Freeing one of two references leaves the lock held. */
    fairlock_lock *reference = fairlock_lock_retain(lock);
    fairlock_lock_free(reference);
    OK(fairlock_lock_renew(lock, 0));

    fairlock_lock_free(lock);
    wait_until_free(client, KEY("k"));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void renewal_extends_the_lease_and_never_shortens_it(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;

    /* Even after SLACK_MS, the longer lease has more left than LEASE_MS + SLACK_MS. */
    enum { LEASE_MS = 20000, LONGER_MS = LEASE_MS + 3 * SLACK_MS, SHORTER_MS = 1000 };
    enum { PAUSE_MS = 200 };
    options.lease_ms = LEASE_MS;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));

    /* A renewal with 0 restarts the lock's own lease. */
    double started = seconds_now();
    uint64_t before_ms = fairlock_lock_remaining_ms(lock);
    sleep_ms(PAUSE_MS);
    OK(fairlock_lock_renew(lock, 0));
    uint64_t after_ms = fairlock_lock_remaining_ms(lock);
    double elapsed_ms = (seconds_now() - started) * 1000;
    CHECK(after_ms <= LEASE_MS);

    /* So the expiry moves by at least the pause. Requiring only half of it allows for rounding. */
    double extension_ms = elapsed_ms + (double)after_ms - (double)before_ms;
    CHECK(extension_ms > PAUSE_MS / 2);

    /* A longer renewal does not change the lock's own lease. */
    OK(fairlock_lock_renew(lock, LONGER_MS));
    CHECK(fairlock_lock_remaining_ms(lock) > LEASE_MS + SLACK_MS);
    CHECK(fairlock_lock_lease_ms(lock) == LEASE_MS);

    /* A renewal never shortens the lease. */
    OK(fairlock_lock_renew(lock, SHORTER_MS));
    CHECK(fairlock_lock_remaining_ms(lock) > LEASE_MS + SLACK_MS);

    /* The lease of a renewal must be in range. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_renew(lock, UINT64_MAX));

    /* A renewal by token needs the current token. */
    uint64_t token = fairlock_lock_token(lock);
    OK(fairlock_renew_token(client, KEY("k"), token, LONGER_MS));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_renew_token(client, KEY("k"), token - 1, LONGER_MS));

    OK(fairlock_release(lock));
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/*
 * Closing the last client waits for the library's threads to stop. A held lock still needs them, so
 * then the close must neither stop them nor wait.
 */
static void lock_outlives_client(void)
{
    fairlock_server *server = start_server();
    const double join_timeout = 1; /* The seconds for which a close waits for the threads. */
    double elapsed = join_timeout;

    /* A busy machine can delay one close, but a close that waited would be slow every time. */
    enum { MAX_ATTEMPTS = 5 };
    for (int attempt = 0; attempt < MAX_ATTEMPTS && elapsed >= join_timeout; attempt++) {
        fairlock_client *client = open_client(server);
        fairlock_lock *lock;
        OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

        double started = seconds_now();
        fairlock_client_close(client);
        elapsed = seconds_now() - started;

        OK(fairlock_lock_renew(lock, 0));
        OK(fairlock_release(lock));
    }

    CHECK(elapsed < join_timeout);
    OK(fairlock_server_stop(server));
}

static void detached_lock_stays_held(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_lock *none = (fairlock_lock *)client; /* Not NULL, so that the call must reset it. */

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    uint64_t token = fairlock_lock_token(lock);
    uint64_t detached_token = fairlock_lock_detach(lock);
    CHECK(detached_token == token);
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK, fairlock_try_acquire(client, KEY("k"), NULL, &none));
    CHECK(none == NULL);

    /* The token releases the lock, but only once. */
    OK(fairlock_release_token(client, KEY("k"), token));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release_token(client, KEY("k"), token));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void min_hold_lasts_until_a_forced_release(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.min_hold_ms = TIMEOUT_MS; /* Outlasts the test. */
    fairlock_lock *lock;

    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_release(lock));

    /* The minimum hold keeps the key locked after the release. */
    int locked;
    int released;
    OK(fairlock_locked(client, KEY("k"), &locked));
    CHECK(locked == 1);

    /* A forced release ends it. */
    OK(fairlock_force_release(client, KEY("k"), &released));
    CHECK(released == 1);
    OK(fairlock_locked(client, KEY("k"), &locked));
    CHECK(locked == 0);

    /* A second one finds no grant. */
    OK(fairlock_force_release(client, KEY("k"), &released));
    CHECK(released == 0);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void fence_sql_outlives_its_lock(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_fence_sql *unknown = (fairlock_fence_sql *)client; /* A call must reset it to NULL. */
    fairlock_fence_sql *mysql;
    fairlock_fence_sql *sqlite;

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

    /* The dialect must be a supported one. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_fence_sql(lock, "oracle", &unknown));
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_fence_sql(lock, NULL, &unknown));
    CHECK(unknown == NULL);

    OK(fairlock_lock_fence_sql(lock, "mysql", &mysql));
    OK(fairlock_lock_fence_sql(lock, "sqlite", &sqlite));
    OK(fairlock_release(lock));

    /* The statements are still readable, although the release has freed the lock. */
    CHECK(strstr(mysql->table, "CREATE TABLE"));
    CHECK(strstr(mysql->claim, "x'6b'")); /* "k" in hexadecimal. */
    CHECK(strstr(mysql->check, "FOR UPDATE"));
    CHECK(mysql->reset != NULL);
    CHECK(sqlite->reset == NULL);

    fairlock_fence_sql_free(mysql);
    fairlock_fence_sql_free(sqlite);
    fairlock_fence_sql_free(NULL);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* Runs last, so that valgrind reports the library's threads if the free does not stop them. */
static void last_free_releases_after_close(void)
{
    fairlock_server *server = start_server();

    /* The second client can acquire the key only if the first free has released it. */
    for (int round = 0; round < 2; round++) {
        fairlock_client *client = open_client(server);
        fairlock_lock *lock;
        OK(fairlock_try_acquire(client, KEY("k"), NULL, &lock));
        fairlock_client_close(client);
        fairlock_lock_free(lock);
    }
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(lock_describes_its_grant_and_release_frees_the_key),
        TEST(binary_keys_are_distinct_and_returned_intact),
        TEST(try_acquire_reports_the_holder),
        TEST(deadline_limits_the_wait),
        TEST(last_reference_releases),
        TEST(renewal_extends_the_lease_and_never_shortens_it),
        TEST(lock_outlives_client),
        TEST(detached_lock_stays_held),
        TEST(min_hold_lasts_until_a_forced_release),
        TEST(fence_sql_outlives_its_lock),
        TEST(last_free_releases_after_close),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
