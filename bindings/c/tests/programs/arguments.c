/* Validation of arguments, option structs, server settings and the environment. */

#define _XOPEN_SOURCE 700
#include "support.h"

#define INVALID(call) CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, call)

/* The highest `limit` of a listing, and the longest duration. */
#define MAX_ROWS 100000
#define YEAR_MS (UINT64_C(365) * 24 * 60 * 60 * 1000)

/* Valid values for the arguments that a check is not about. */
#define ANY_TOKEN 1
#define ANY_LIMIT 1
#define ANY_ADDRESS "127.0.0.1:1"

/* A NULL pointer with a nonzero length, in place of KEY(). */
#define NULL_KEY NULL, 1

/* The arguments of fairlock_locks() for an empty prefix, and for no cursor. */
#define ALL_KEYS NULL, 0
#define FIRST_PAGE NULL, 0

static void server_settings_are_validated_and_applied(void)
{
    fairlock_server *server;

    /* The error for an unknown name or an invalid value names the setting. */
    static const char *const unknown_name[] = {"colour", "blue", NULL};
    INVALID(fairlock_server_start(NULL, unknown_name, &server));
    CHECK(strstr(fairlock_last_error(), "colour") != NULL);

    static const char *const invalid_value[] = {"max_lease", "-1", NULL};
    INVALID(fairlock_server_start(NULL, invalid_value, &server));
    CHECK(strstr(fairlock_last_error(), "max_lease") != NULL);

    static const char *const missing_value[] = {"max_lease", NULL, NULL};
    INVALID(fairlock_server_start(NULL, missing_value, &server));
    INVALID(fairlock_server_start("nonsense", NULL, &server));

    static const char *const empty[] = {NULL};
    OK(fairlock_server_start(NULL, empty, &server));
    OK(fairlock_server_stop(server));

    /* A valid setting takes effect. `max_lease` is in seconds. */
    static const char *const one_minute[] = {"max_lease", "60", NULL};
    const uint64_t max_lease_ms = 60 * 1000;
    OK(fairlock_server_start(NULL, one_minute, &server));
    fairlock_client *client = open_client(server);

    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    options.lease_ms = max_lease_ms + 1000;
    INVALID(fairlock_acquire(client, KEY("k"), &options, &lock));
    options.lease_ms = max_lease_ms;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void unexpected_acquire(void *data, fairlock_status status, fairlock_lock *lock)
{
    (void)data;
    (void)status;
    (void)lock;
    CHECK(!"unexpected callback");
}

static void unexpected_done(void *data, fairlock_status status)
{
    (void)data;
    (void)status;
    CHECK(!"unexpected callback");
}

static void check_null_in_acquires(fairlock_client *client)
{
    fairlock_lock *none;
    INVALID(fairlock_acquire(NULL, KEY("k"), NULL, &none));
    INVALID(fairlock_acquire(client, NULL_KEY, NULL, &none));
    INVALID(fairlock_acquire(client, NULL, 0, NULL, &none));
    INVALID(fairlock_acquire(client, KEY("k"), NULL, NULL));
    INVALID(fairlock_try_acquire(NULL, KEY("k"), NULL, &none));
    INVALID(fairlock_try_acquire(client, NULL_KEY, NULL, &none));
    INVALID(fairlock_try_acquire(client, KEY("k"), NULL, NULL));

    INVALID(fairlock_acquire_async(NULL, KEY("k"), NULL, unexpected_acquire, NULL));
    INVALID(fairlock_acquire_async(client, NULL_KEY, NULL, unexpected_acquire, NULL));
    INVALID(fairlock_acquire_async(client, KEY("k"), NULL, NULL, NULL));
    INVALID(fairlock_try_acquire_async(NULL, KEY("k"), NULL, unexpected_acquire, NULL));
    INVALID(fairlock_try_acquire_async(client, NULL_KEY, NULL, unexpected_acquire, NULL));
    INVALID(fairlock_try_acquire_async(client, KEY("k"), NULL, NULL, NULL));

    INVALID(fairlock_cancel(NULL));
    fairlock_cancel_token_free(NULL);
}

static void check_null_in_lock_calls(fairlock_lock *lock)
{
    size_t length = 99; /* Not 0, so that the call must reset it. */
    CHECK(fairlock_lock_key(NULL, &length) == NULL);
    CHECK(length == 0);
    CHECK(fairlock_lock_key(NULL, NULL) == NULL);
    CHECK(fairlock_lock_token(NULL) == 0);
    CHECK(fairlock_lock_lease_ms(NULL) == 0);
    CHECK(fairlock_lock_remaining_ms(NULL) == 0);
    CHECK(fairlock_lock_held(NULL) == 0);
    CHECK(fairlock_lock_detach(NULL) == 0);

    INVALID(fairlock_lock_renew(NULL, 0));
    INVALID(fairlock_lock_renew_async(NULL, 0, unexpected_done, NULL));
    INVALID(fairlock_lock_renew_async(lock, 0, NULL, NULL));
    INVALID(fairlock_lock_on_lost(NULL, NULL, NULL));
    INVALID(fairlock_lock_wait_lost(NULL, 0, NULL));
    CHECK(fairlock_lock_retain(NULL) == NULL);
    fairlock_lock_free(NULL);
    OK(fairlock_release(NULL));
    INVALID(fairlock_release_async(NULL, unexpected_done, NULL));
}

static void check_null_in_queries(fairlock_client *client)
{
    fairlock_result *result = (fairlock_result *)client; /* Not NULL, so a call must reset it. */
    size_t length;

    INVALID(fairlock_inspect(NULL, KEY("k"), &result));
    CHECK(result == NULL);
    INVALID(fairlock_inspect(client, NULL_KEY, &result));
    INVALID(fairlock_inspect(client, KEY("k"), NULL));

    INVALID(fairlock_waiters(NULL, KEY("k"), ANY_LIMIT, &result));
    INVALID(fairlock_waiters(client, NULL_KEY, ANY_LIMIT, &result));
    INVALID(fairlock_waiters(client, KEY("k"), ANY_LIMIT, NULL));
    INVALID(fairlock_locks(NULL, ALL_KEYS, FIRST_PAGE, ANY_LIMIT, &result));
    INVALID(fairlock_locks(client, NULL_KEY, FIRST_PAGE, ANY_LIMIT, &result));
    INVALID(fairlock_locks(client, ALL_KEYS, FIRST_PAGE, ANY_LIMIT, NULL));
    INVALID(fairlock_client_status(NULL, &result));
    INVALID(fairlock_client_status(client, NULL));

    CHECK(fairlock_result_lock(NULL, 0) == NULL);
    CHECK(fairlock_result_waiter(NULL, 0) == NULL);
    CHECK(fairlock_result_count(NULL) == 0);
    CHECK(fairlock_result_node(NULL) == NULL);
    CHECK(fairlock_result_leader(NULL) == NULL);
    CHECK(fairlock_result_next(NULL, &length) == NULL);

    /* Only one key is held, so there is no next page. */
    const uint32_t page_size = 10;
    OK(fairlock_locks(client, ALL_KEYS, FIRST_PAGE, page_size, &result));
    CHECK(fairlock_result_next(result, NULL) == NULL);
    length = 99; /* Not 0, so that the call must reset it. */
    CHECK(fairlock_result_next(result, &length) == NULL);
    CHECK(length == 0);
    fairlock_result_free(result);
    fairlock_result_free(NULL);
}

static void null_arguments_are_rejected_or_ignored(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_client *no_client = client; /* Not NULL, so that a call must reset it. */
    fairlock_lock *lock;
    OK(fairlock_acquire(client, KEY("held"), NULL, &lock));

    INVALID(fairlock_client_open(ANY_ADDRESS, NULL, NULL));
    INVALID(fairlock_client_open("", NULL, &no_client));
    CHECK(no_client == NULL);
    INVALID(fairlock_client_wait_connected(NULL));
    fairlock_client_close(NULL);

    check_null_in_acquires(client);
    check_null_in_lock_calls(lock);
    check_null_in_queries(client);

    INVALID(fairlock_release_token(NULL, KEY("k"), ANY_TOKEN));
    INVALID(fairlock_release_token(client, NULL_KEY, ANY_TOKEN));
    INVALID(fairlock_renew_token(NULL, KEY("k"), ANY_TOKEN, DEFAULT_LEASE_MS));
    INVALID(fairlock_renew_token(client, NULL_KEY, ANY_TOKEN, DEFAULT_LEASE_MS));

    INVALID(fairlock_server_start(NULL, NULL, NULL));
    CHECK(fairlock_server_address(NULL) == NULL);
    OK(fairlock_server_stop(NULL));

    OK(fairlock_release(lock));
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void check_invalid_keys(fairlock_client *client)
{
    fairlock_lock *lock;
    char too_long[MAX_KEY_BYTES + 1];
    memset(too_long, 'x', sizeof too_long);

    INVALID(fairlock_acquire(client, "", 0, NULL, &lock));
    INVALID(fairlock_acquire(client, too_long, sizeof too_long, NULL, &lock));

    /* This is the largest length, because SIZE_MAX means FAIRLOCK_NUL_TERMINATED. */
    INVALID(fairlock_acquire(client, "k", SIZE_MAX - 1, NULL, &lock));
}

static void check_invalid_numbers(fairlock_client *client)
{
    fairlock_result *result;
    INVALID(fairlock_locks(client, ALL_KEYS, FIRST_PAGE, MAX_ROWS + 1, &result));

    /* A token is between 1 and INT64_MAX, and a renewal by token needs a lease. */
    INVALID(fairlock_release_token(client, KEY("k"), 0));
    INVALID(fairlock_release_token(client, KEY("k"), UINT64_MAX));
    INVALID(fairlock_renew_token(client, KEY("k"), 0, DEFAULT_LEASE_MS));
    INVALID(fairlock_renew_token(client, KEY("k"), ANY_TOKEN, 0));
}

static void check_invalid_durations(fairlock_client *client)
{
    static const struct {
        uint64_t lease_ms;
        uint64_t wait_ms;
        uint64_t max_hold_ms;
        int keep_alive;
        const char *message;
    } invalid[] = {
        {.lease_ms = UINT64_MAX,
         .message = "lease_ms must be between 1 ms and 1 year, got 18446744073709551615"},
        {.lease_ms = 999,
         .keep_alive = 1,
         .message = "lease_ms must be at least 1 s with keep_alive, got 999"},
        {.lease_ms = DEFAULT_LEASE_MS,
         .wait_ms = UINT64_MAX,
         .message = "wait_ms must be 0 (no limit) or between 1 ms and 1 year, "
                    "got 18446744073709551615"},
        {.lease_ms = DEFAULT_LEASE_MS,
         .wait_ms = YEAR_MS + 1,
         .message = "wait_ms must be 0 (no limit) or between 1 ms and 1 year, got 31536000001"},
        {.lease_ms = DEFAULT_LEASE_MS,
         .max_hold_ms = UINT64_MAX,
         .message = "max_hold_ms must be between 1 ms and 1 year, got 18446744073709551615"},
        {.lease_ms = DEFAULT_LEASE_MS,
         .max_hold_ms = 1000,
         .message = "max_hold requires keep_alive"},
    };

    for (size_t i = 0; i < sizeof invalid / sizeof *invalid; i++) {
        fairlock_options options = FAIRLOCK_OPTIONS_INIT;
        options.lease_ms = invalid[i].lease_ms;
        options.wait_ms = invalid[i].wait_ms;
        options.max_hold_ms = invalid[i].max_hold_ms;
        options.keep_alive = invalid[i].keep_alive;

        fairlock_lock *lock = (fairlock_lock *)client; /* Not NULL, so the call must reset it. */
        INVALID(fairlock_acquire(client, KEY("k"), &options, &lock));
        CHECK_STR(invalid[i].message, fairlock_last_error());
        CHECK(lock == NULL);
    }
}

static void check_struct_sizes(fairlock_client *client)
{
    fairlock_lock *lock;

    /* A zeroed struct lacks its size. */
    fairlock_options zero;
    memset(&zero, 0, sizeof zero);
    INVALID(fairlock_acquire(client, KEY("k"), &zero, &lock));
    CHECK(strstr(fairlock_last_error(), "size") != NULL);

    /* A struct from a newer header is accepted only while its unknown fields are zero. */
    struct {
        fairlock_options known;
        uint64_t new_field;
    } newer = {FAIRLOCK_OPTIONS_INIT, 0};
    newer.known.size = sizeof newer;
    OK(fairlock_acquire(client, KEY("k"), &newer.known, &lock));
    OK(fairlock_release(lock));

    newer.new_field = 1;
    INVALID(fairlock_acquire(client, KEY("k"), &newer.known, &lock));

    /* An implausible size is rejected without reading that many bytes. */
    newer.known.size = SIZE_MAX;
    INVALID(fairlock_acquire(client, KEY("k"), &newer.known, &lock));
}

static void check_invalid_client_options(fairlock_client *client, const char *address)
{
    fairlock_client *none = client; /* Not NULL, so that a call must reset it. */
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;

    /* Only one option is invalid at a time. */
    options.connect_timeout_ms = UINT64_MAX;
    INVALID(fairlock_client_open(address, &options, &none));
    CHECK(none == NULL);
    options.connect_timeout_ms = TIMEOUT_MS;

    options.retry_for_ms = INT64_MAX;
    INVALID(fairlock_client_open(address, &options, &none));
    options.retry_for_ms = FAIRLOCK_NO_RETRY - 1;
    INVALID(fairlock_client_open(address, &options, &none));
    options.retry_for_ms = 0;

    options.follow_redirects = 7; /* Not one of the FAIRLOCK_FOLLOW constants. */
    INVALID(fairlock_client_open(address, &options, &none));
    options.follow_redirects = FAIRLOCK_FOLLOW_LISTED;

    options.name = "";
    INVALID(fairlock_client_open(address, &options, &none));
    options.name = "\xff"; /* Not UTF-8. */
    INVALID(fairlock_client_open(address, &options, &none));
    options.name = NULL;

    options.secret_file = "/no/such/file";
    INVALID(fairlock_client_open(address, &options, &none));
    CHECK(strstr(fairlock_last_error(), "/no/such/file") != NULL);
    options.secret_file = NULL;

    options.size = 1; /* Too small even for the `size` field. */
    INVALID(fairlock_client_open(address, &options, &none));

    /* The options are valid, but the address is not. */
    INVALID(fairlock_client_open("not an address", NULL, &none));
    INVALID(fairlock_client_open("\xff", NULL, &none));
    INVALID(fairlock_client_open("a:99999", NULL, &none)); /* The highest port is 65535. */
}

static void invalid_values_are_rejected(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);

    check_invalid_keys(client);
    check_invalid_numbers(client);
    check_invalid_durations(client);
    check_struct_sizes(client);
    check_invalid_client_options(client, fairlock_server_address(server));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* Callers from other languages have no INIT macro. */
static void zero_selects_defaults(void)
{
    fairlock_server *server = start_server();
    fairlock_client_options client_options = {.size = sizeof client_options};
    fairlock_options options = {.size = sizeof options};
    fairlock_client *client;
    fairlock_lock *lock;

    OK(fairlock_client_open(fairlock_server_address(server), &client_options, &client));
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    CHECK(fairlock_lock_lease_ms(lock) == DEFAULT_LEASE_MS);
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* A program that was built before a field was added passes a shorter struct. */
static void shorter_option_structs_are_accepted(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client;
    fairlock_lock *lock;

    /* The fields beyond `size` are invalid, so reading them would fail the call. */
    fairlock_client_options client_options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    client_options.size = offsetof(fairlock_client_options, server_name);
    client_options.server_name = "\xff";
    client_options.connect_timeout_ms = TIMEOUT_MS;
    OK(fairlock_client_open(fairlock_server_address(server), &client_options, &client));

    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.size = offsetof(fairlock_options, max_hold_ms);
    options.max_hold_ms = UINT64_MAX;
    options.lease_ms = DEFAULT_LEASE_MS + 1000; /* Shows that the earlier fields are read. */
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    CHECK(fairlock_lock_lease_ms(lock) == options.lease_ms);
    OK(fairlock_release(lock));

    /* Reject a size that splits a field, and the size of a pointer. */
    options.size -= 1;
    INVALID(fairlock_acquire(client, KEY("k"), &options, &lock));
    options.size = sizeof &options;
    INVALID(fairlock_acquire(client, KEY("k"), &options, &lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void password_is_not_echoed(void)
{
    static const char *const addresses[] = {
        "user:hunter2@host:7420",
        "fairlock://user:hunter2@host/0",
        "a:7420,user:hunter2,more@b:7420",
        "host:7420?password=hunter2",
        "user:hunter2\xff@host",
    };
    for (size_t i = 0; i < sizeof addresses / sizeof *addresses; i++) {
        fairlock_client *client;
        INVALID(fairlock_client_open(addresses[i], NULL, &client));
        CHECK(strstr(fairlock_last_error(), "server") != NULL);
        CHECK(strstr(fairlock_last_error(), "hunter2") == NULL);
    }
}

static void servers_default_to_the_environment(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client;

    CHECK(setenv("FAIRLOCK_SERVERS", fairlock_server_address(server), 1) == 0);
    OK(fairlock_client_open(NULL, NULL, &client));
    OK(fairlock_client_wait_connected(client));
    CHECK(unsetenv("FAIRLOCK_SERVERS") == 0);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void invalid_environment_is_rejected(void)
{
    fairlock_client *none;

    CHECK(setenv("FAIRLOCK_TLS", "perhaps", 1) == 0);
    INVALID(fairlock_client_open(ANY_ADDRESS, NULL, &none));
    CHECK(strstr(fairlock_last_error(), "FAIRLOCK_TLS") != NULL);
    CHECK(unsetenv("FAIRLOCK_TLS") == 0);

    /* The error for a misspelled variable gives the correct spelling. */
    CHECK(setenv("FAIRLOCK_SERVER", ANY_ADDRESS, 1) == 0);
    INVALID(fairlock_client_open(NULL, NULL, &none));
    CHECK(strstr(fairlock_last_error(), "FAIRLOCK_SERVERS") != NULL);
    CHECK(unsetenv("FAIRLOCK_SERVER") == 0);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(server_settings_are_validated_and_applied),
        TEST(null_arguments_are_rejected_or_ignored),
        TEST(invalid_values_are_rejected),
        TEST(zero_selects_defaults),
        TEST(shorter_option_structs_are_accepted),
        TEST(password_is_not_echoed),
        TEST(servers_default_to_the_environment),
        TEST(invalid_environment_is_rejected),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
