/* Error statuses, messages and argument validation. */

#define _XOPEN_SOURCE 700
#include "mock_server.h"

#include <fnmatch.h>
#include <poll.h>

static void wait_timeout(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_lock *none = (fairlock_lock *)client; /* Not NULL, so that the call must reset it. */

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

    options.wait_ms = 50;
    double started = seconds_now();
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_acquire(client, KEY("k"), &options, &none));
    CHECK(seconds_now() - started >= 0.05);
    CHECK(none == NULL);
    CHECK(strlen(fairlock_last_error()) > 0);
    CHECK_STR("", fairlock_last_code());

    OK(fairlock_release(lock));
    CHECK(queue_length(client, KEY("k")) == 0);
    CHECK(is_free(client, KEY("k")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void unused_address(char *address, size_t size)
{
    fairlock_server *server = start_server();
    snprintf(address, size, "%s", fairlock_server_address(server));
    OK(fairlock_server_stop(server));
}

static void connection_failed(void)
{
    char address[64];
    fairlock_client *client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_lock *lock;

    unused_address(address, sizeof address);
    options.retry_for_ms = FAIRLOCK_NO_RETRY;
    OK(fairlock_client_open(address, &options, &client));

    double started = seconds_now();
    CHECK_STATUS(FAIRLOCK_CONNECTION_FAILED, fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK(lock == NULL);
    CHECK(seconds_now() - started < TIMEOUT_SECONDS);
    CHECK(strstr(fairlock_last_error(), address) != NULL);

    CHECK_STATUS(FAIRLOCK_CONNECTION_FAILED, fairlock_client_wait_connected(client));
    fairlock_client_close(client);
}

static void reply_error(FILE *out, char op, const char *key, const char *tag)
{
    /* The key selects the error code. */
    fprintf(out, "E %c %s %s %s injected error\n", op, key, key, tag);
}

static void refused(void)
{
    struct mock_server server;
    fairlock_client *client;
    fairlock_lock *lock;
    static const char *const codes[] = {"denied", "busy", "internal", "syntax", "quota"};

    mock_start(&server, reply_error);
    client = open_client_at(server.address);
    for (size_t i = 0; i < sizeof codes / sizeof *codes; i++) {
        CHECK_STATUS(FAIRLOCK_REFUSED,
                     fairlock_acquire(client, codes[i], strlen(codes[i]), NULL, &lock));
        CHECK_STR(codes[i], fairlock_last_code());
        CHECK(strstr(fairlock_last_error(), "injected error") != NULL);
    }

    /* A lease that the server rejects is the caller's mistake. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("lease"), NULL, &lock));
    fairlock_client_close(client);
    mock_stop(&server);
}

static void wrong_secret(void)
{
    static const char *const settings[] = {"secret", "right", NULL};
    fairlock_server *server;
    fairlock_client *client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_lock *lock;

    OK(fairlock_server_start(NULL, settings, &server));
    options.secret = "right";
    options.connect_timeout_ms = TIMEOUT_MS;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    OK(fairlock_release(lock));
    fairlock_client_close(client);

    options.secret = "wrong";
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));
    CHECK_STATUS(FAIRLOCK_REFUSED, fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STR("auth", fairlock_last_code());
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void reply_to_acquire_only(FILE *out, char op, const char *key, const char *tag)
{
    if (op == 'A')
        fprintf(out, "A %s 7 %s\n", key, tag);
}

static void reply_stale(FILE *out, char op, const char *key, const char *tag)
{
    if (op == 'A')
        fprintf(out, "A %s 7 %s\n", key, tag);
    else
        fprintf(out, "%c %s stale %s\n", op, key, tag);
}

static void lock_lost(void)
{
    struct mock_server server;
    fairlock_client *client;
    fairlock_lock *lock;

    mock_start(&server, reply_stale);
    client = open_client_at(server.address);
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK(fairlock_last_lost_reason() == FAIRLOCK_LOST_TAKEN);
    CHECK_STR("", fairlock_last_code());

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_renew(lock, 0));
    CHECK(!fairlock_lock_held(lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));

    fairlock_client_close(client);
    mock_stop(&server);
}

static void *closed_while_waiting(void *client)
{
    fairlock_lock *lock;
    CHECK_STATUS(FAIRLOCK_CLOSED, fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK(lock == NULL);
    return NULL;
}

static void closed(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_client *holder = open_client(server);
    fairlock_lock *lock;
    pthread_t thread;

    OK(fairlock_acquire(holder, KEY("k"), NULL, &lock));
    pthread_create(&thread, NULL, closed_while_waiting, client);
    wait_for_queue(holder, KEY("k"), 1);

    fairlock_client_close(client);
    pthread_join(thread, NULL);
    wait_for_queue(holder, KEY("k"), 0);
    OK(fairlock_release(lock));

    fairlock_client_close(holder);
    OK(fairlock_server_stop(server));
}

static void server_error(void)
{
    fairlock_server *server = start_server();
    fairlock_server *second = server; /* Not NULL, so that the call must reset it. */

    CHECK_STATUS(FAIRLOCK_SERVER_ERROR,
                 fairlock_server_start(fairlock_server_address(server), NULL, &second));
    CHECK(second == NULL);
    CHECK(strstr(fairlock_last_error(), fairlock_server_address(server)) != NULL);

    OK(fairlock_server_stop(server));
}

static void server_settings(void)
{
    fairlock_server *server;
    fairlock_client *client;
    fairlock_lock *lock;
    static const char *const unknown[] = {"colour", "blue", NULL};
    static const char *const invalid[] = {"max_lease", "-1", NULL};
    static const char *const none[] = {"max_lease", NULL, NULL};
    static const char *const empty[] = {NULL};
    static const char *const short_lease[] = {"max_lease", "60", NULL};

    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_server_start(NULL, unknown, &server));
    CHECK(strstr(fairlock_last_error(), "colour") != NULL);
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_server_start(NULL, invalid, &server));
    CHECK(strstr(fairlock_last_error(), "max_lease") != NULL);

    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_server_start(NULL, none, &server));
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_server_start("nonsense", NULL, &server));

    OK(fairlock_server_start(NULL, empty, &server));
    OK(fairlock_server_stop(server));

    /* Settings take effect. */
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    OK(fairlock_server_start(NULL, short_lease, &server));
    client = open_client(server);

    options.lease_ms = 61000; /* `max_lease` is in seconds. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &lock));
    options.lease_ms = 60000;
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

#define INVALID(call) CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, call)
#define MAX_ROWS 100000

static void null_arguments(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_client *no_client = client;
    fairlock_lock *lock;
    fairlock_lock *none;
    fairlock_result *result;
    size_t length = 99; /* Not 0, so that a call must reset it. */
    OK(fairlock_acquire(client, KEY("held"), NULL, &lock));

    INVALID(fairlock_client_open("127.0.0.1:1", NULL, NULL));
    INVALID(fairlock_client_open("", NULL, &no_client));
    CHECK(no_client == NULL);
    INVALID(fairlock_client_wait_connected(NULL));
    fairlock_client_close(NULL);

    INVALID(fairlock_acquire(NULL, KEY("k"), NULL, &none));
    INVALID(fairlock_acquire(client, NULL, 1, NULL, &none));
    INVALID(fairlock_acquire(client, NULL, 0, NULL, &none));
    INVALID(fairlock_acquire(client, KEY("k"), NULL, NULL));
    INVALID(fairlock_try_acquire(NULL, KEY("k"), NULL, &none));
    INVALID(fairlock_try_acquire(client, NULL, 1, NULL, &none));
    INVALID(fairlock_try_acquire(client, KEY("k"), NULL, NULL));
    INVALID(fairlock_acquire_async(NULL, KEY("k"), NULL, unexpected_acquire, NULL));
    INVALID(fairlock_acquire_async(client, NULL, 1, NULL, unexpected_acquire, NULL));
    INVALID(fairlock_acquire_async(client, KEY("k"), NULL, NULL, NULL));
    INVALID(fairlock_try_acquire_async(NULL, KEY("k"), NULL, unexpected_acquire, NULL));
    INVALID(fairlock_try_acquire_async(client, NULL, 1, NULL, unexpected_acquire, NULL));
    INVALID(fairlock_try_acquire_async(client, KEY("k"), NULL, NULL, NULL));
    INVALID(fairlock_cancel(NULL));
    fairlock_cancel_token_free(NULL);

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

    INVALID(fairlock_inspect(NULL, KEY("k"), &result));
    CHECK(result == NULL);
    INVALID(fairlock_inspect(client, NULL, 1, &result));
    INVALID(fairlock_inspect(client, KEY("k"), NULL));

    INVALID(fairlock_waiters(NULL, KEY("k"), 1, &result));
    INVALID(fairlock_waiters(client, NULL, 1, 1, &result));
    INVALID(fairlock_waiters(client, KEY("k"), 1, NULL));
    INVALID(fairlock_locks(NULL, NULL, 0, NULL, 0, 1, &result));
    INVALID(fairlock_locks(client, NULL, 1, NULL, 0, 1, &result));
    INVALID(fairlock_locks(client, NULL, 0, NULL, 0, 1, NULL));
    INVALID(fairlock_locks(client, NULL, 0, NULL, 0, MAX_ROWS + 1, &result));
    INVALID(fairlock_client_status(NULL, &result));
    INVALID(fairlock_client_status(client, NULL));

    CHECK(fairlock_result_lock(NULL, 0) == NULL);
    CHECK(fairlock_result_waiter(NULL, 0) == NULL);
    CHECK(fairlock_result_count(NULL) == 0);
    CHECK(fairlock_result_node(NULL) == NULL);
    CHECK(fairlock_result_leader(NULL) == NULL);
    CHECK(fairlock_result_next(NULL, &length) == NULL);

    OK(fairlock_locks(client, NULL, 0, NULL, 0, 10, &result));
    CHECK(fairlock_result_next(result, NULL) == NULL);
    CHECK(fairlock_result_next(result, &length) == NULL);
    CHECK(length == 0);
    fairlock_result_free(result);
    fairlock_result_free(NULL);

    INVALID(fairlock_release_token(NULL, KEY("k"), 1));
    INVALID(fairlock_release_token(client, NULL, 1, 1));
    INVALID(fairlock_release_token(client, KEY("k"), 0));
    INVALID(fairlock_release_token(client, KEY("k"), UINT64_MAX));
    INVALID(fairlock_renew_token(NULL, KEY("k"), 1, 1000));
    INVALID(fairlock_renew_token(client, NULL, 1, 1, 1000));
    INVALID(fairlock_renew_token(client, KEY("k"), 0, 1000));
    INVALID(fairlock_renew_token(client, KEY("k"), 1, 0));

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
    INVALID(fairlock_acquire(client, "k", SIZE_MAX - 1, NULL, &lock));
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
        {.lease_ms = 30000,
         .wait_ms = UINT64_MAX,
         .message = "wait_ms must be 0 (no limit) or between 1 ms and 1 year, "
                    "got 18446744073709551615"},
        {.lease_ms = 30000,
         .wait_ms = 31536000001u,
         .message = "wait_ms must be 0 (no limit) or between 1 ms and 1 year, got 31536000001"},
        {.lease_ms = 30000,
         .max_hold_ms = UINT64_MAX,
         .message = "max_hold_ms must be between 1 ms and 1 year, got 18446744073709551615"},
        {.lease_ms = 30000, .max_hold_ms = 1000, .message = "max_hold requires keep_alive"},
    };

    for (size_t i = 0; i < sizeof invalid / sizeof *invalid; i++) {
        fairlock_options options = FAIRLOCK_OPTIONS_INIT;
        options.lease_ms = invalid[i].lease_ms;
        options.wait_ms = invalid[i].wait_ms;
        options.max_hold_ms = invalid[i].max_hold_ms;
        options.keep_alive = invalid[i].keep_alive;

        fairlock_lock *lock;
        INVALID(fairlock_acquire(client, KEY("k"), &options, &lock));
        CHECK_STR(invalid[i].message, fairlock_last_error());
        CHECK(lock == NULL);
        CHECK(strlen(fairlock_last_error()) > 0);
    }
}

static void check_struct_sizes(fairlock_client *client)
{
    fairlock_lock *lock;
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

    newer.known.size = SIZE_MAX;
    INVALID(fairlock_acquire(client, KEY("k"), &newer.known, &lock));
}

static void check_invalid_client_options(const char *address)
{
    fairlock_client *none;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;

    /* Only one option is invalid at a time. */
    options.connect_timeout_ms = UINT64_MAX;
    INVALID(fairlock_client_open(address, &options, &none));
    CHECK(none == NULL);
    options.connect_timeout_ms = 1000;

    options.retry_for_ms = INT64_MAX;
    INVALID(fairlock_client_open(address, &options, &none));
    options.retry_for_ms = -2;
    INVALID(fairlock_client_open(address, &options, &none));
    options.retry_for_ms = 0;

    options.follow_redirects = 7;
    INVALID(fairlock_client_open(address, &options, &none));
    options.follow_redirects = FAIRLOCK_FOLLOW_LISTED;

    options.name = "";
    INVALID(fairlock_client_open(address, &options, &none));
    options.name = "\xff";
    INVALID(fairlock_client_open(address, &options, &none));
    options.name = NULL;

    options.secret_file = "/no/such/file";
    INVALID(fairlock_client_open(address, &options, &none));
    CHECK(strstr(fairlock_last_error(), "/no/such/file") != NULL);
    options.secret_file = NULL;

    options.size = 1;
    INVALID(fairlock_client_open(address, &options, &none));

    INVALID(fairlock_client_open("not an address", NULL, &none));
    INVALID(fairlock_client_open("\xff", NULL, &none));
    INVALID(fairlock_client_open("a:99999", NULL, &none));
}

static void invalid_options(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);

    check_invalid_keys(client);
    check_invalid_durations(client);
    check_struct_sizes(client);
    check_invalid_client_options(fairlock_server_address(server));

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
static void older_options(void)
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
    options.lease_ms = 45000;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    CHECK(fairlock_lock_lease_ms(lock) == 45000);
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

static void servers_from_env(void)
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

static void invalid_env(void)
{
    fairlock_client *none;

    CHECK(setenv("FAIRLOCK_TLS", "perhaps", 1) == 0);
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_client_open("127.0.0.1:1", NULL, &none));
    CHECK(strstr(fairlock_last_error(), "FAIRLOCK_TLS") != NULL);
    CHECK(unsetenv("FAIRLOCK_TLS") == 0);

    CHECK(setenv("FAIRLOCK_SERVER", "127.0.0.1:1", 1) == 0);
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_client_open(NULL, NULL, &none));
    CHECK(strstr(fairlock_last_error(), "FAIRLOCK_SERVERS") != NULL);
    CHECK(unsetenv("FAIRLOCK_SERVER") == 0);
}

/* SIGPIPE is fatal by default in C programs, so the library must not raise it. */
static void no_sigpipe(void)
{
    struct mock_server mock;
    fairlock_client *client;
    fairlock_lock *lock;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    struct sockaddr_in address;
    static const char requests[] = "A k 30 0 #1\nA k 30 0 #2\nS\nS\nS\n";
    CHECK(signal(SIGPIPE, SIG_DFL) != SIG_ERR);

    /* The client writes to a closed connection. */
    options.retry_for_ms = FAIRLOCK_NO_RETRY;
    mock_start(&mock, reply_to_acquire_only);
    OK(fairlock_client_open(mock.address, &options, &client));
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    mock_stop(&mock);
    for (int i = 0; i < 3; i++) {
        fairlock_lock *none;
        CHECK_STATUS(FAIRLOCK_CONNECTION_FAILED, fairlock_acquire(client, KEY("j"), NULL, &none));
    }
    /* A release would still be retrying when the program exits. */
    fairlock_lock_detach(lock);
    fairlock_client_close(client);

    /* The server writes to a reset connection. */
    fairlock_server *server = start_server();
    const char *colon = strrchr(fairlock_server_address(server), ':');
    memset(&address, 0, sizeof address);
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    address.sin_port = htons((uint16_t)atoi(colon + 1));

    for (int i = 0; i < 20; i++) {
        /* Closing with a linger time of zero sends a reset. */
        struct linger reset = {.l_onoff = 1, .l_linger = 0};
        int fd = socket(AF_INET, SOCK_STREAM, 0);
        CHECK(connect(fd, (struct sockaddr *)&address, sizeof address) == 0);
        CHECK(setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset) == 0);
        CHECK(write(fd, requests, sizeof requests - 1) > 0);
        close(fd);
    }

    client = open_client(server);
    OK(fairlock_client_wait_connected(client));
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void *fail_on_new_thread(void *unused)
{
    CHECK_STR("", fairlock_last_error());
    CHECK_STR("", fairlock_last_code());
    fairlock_cancel(NULL);
    CHECK(strstr(fairlock_last_error(), "token") != NULL);
    return unused;
}

static void last_error_is_thread_local(void)
{
    pthread_t thread;
    fairlock_client_wait_connected(NULL);
    CHECK(strstr(fairlock_last_error(), "client") != NULL);
    pthread_create(&thread, NULL, fail_on_new_thread, NULL);
    pthread_join(thread, NULL);
    CHECK(strstr(fairlock_last_error(), "client") != NULL);
}

static void status_strings(void)
{
    static const struct {
        int status;
        const char *name;
    } names[] = {
        {0, "FAIRLOCK_OK"},
        {1, "FAIRLOCK_WAIT_TIMEOUT"},
        {2, "FAIRLOCK_CONNECTION_FAILED"},
        {3, "FAIRLOCK_INVALID_ARGUMENT"},
        {4, "FAIRLOCK_REFUSED"},
        {5, "FAIRLOCK_LOCK_LOST"},
        {6, "FAIRLOCK_RELEASE_UNCONFIRMED"},
        {7, "FAIRLOCK_CLOSED"},
        {8, "FAIRLOCK_FORKED"},
        {9, "FAIRLOCK_CANCELLED"},
        {10, "FAIRLOCK_WOULD_BLOCK"},
        {11, "FAIRLOCK_SERVER_ERROR"},
        {12, "FAIRLOCK_INTERNAL"},
        {-1, "FAIRLOCK_UNKNOWN"},
        {99, "FAIRLOCK_UNKNOWN"},
    };
    for (size_t i = 0; i < sizeof names / sizeof *names; i++)
        CHECK_STR(names[i].name, fairlock_status_string(names[i].status));

    CHECK_STR("expired", fairlock_lost_reason_string(FAIRLOCK_LOST_EXPIRED));
    CHECK_STR("taken", fairlock_lost_reason_string(FAIRLOCK_LOST_TAKEN));
    CHECK_STR("unconfirmed", fairlock_lost_reason_string(FAIRLOCK_LOST_UNCONFIRMED));
    CHECK_STR("closed", fairlock_lost_reason_string(FAIRLOCK_LOST_CLOSED));
    CHECK_STR("released", fairlock_lost_reason_string(FAIRLOCK_LOST_RELEASED));
    CHECK_STR("none", fairlock_lost_reason_string(FAIRLOCK_LOST_NONE));
    CHECK_STR("unknown", fairlock_lost_reason_string(99));

    CHECK_STR(FAIRLOCK_VERSION, fairlock_version());
}

/* Redirects stderr to a pipe. */
struct capture {
    int original;
    int pipe[2];
};

static struct capture capture_stderr(void)
{
    struct capture capture = {.original = dup(STDERR_FILENO)};
    CHECK(pipe(capture.pipe) == 0);
    CHECK(dup2(capture.pipe[1], STDERR_FILENO) >= 0);
    return capture;
}

/* Waits for one line, which can arrive in several writes, and restores stderr. */
static void expect_line(struct capture capture, const char *pattern)
{
    char line[512] = "";
    struct pollfd output = {.fd = capture.pipe[0], .events = POLLIN};
    const int timeout_ms = 30000;
    for (char *next = line; next < line + sizeof line - 1; next++) {
        if (poll(&output, 1, timeout_ms) != 1)
            break;
        if (read(output.fd, next, 1) != 1 || *next == '\n')
            break;
    }

    CHECK(dup2(capture.original, STDERR_FILENO) >= 0);
    CHECK(close(capture.original) == 0);
    CHECK(close(capture.pipe[0]) == 0);
    CHECK(close(capture.pipe[1]) == 0);
    CHECK(fnmatch(pattern, line, 0) == 0);
}

struct orphan_waiter {
    fairlock_client *client;
    fairlock_cancel_token *token;
};

static void *wait_for_orphan(void *argument)
{
    struct orphan_waiter *waiter = argument;
    fairlock_lock *lock;
    fairlock_use_cancel_token(waiter->token);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_acquire(waiter->client, KEY("orphan"), NULL, &lock));
    fairlock_use_cancel_token(NULL);
    return NULL;
}

static void disconnected_holder_is_reported_on_stderr(void)
{
    fairlock_server *server = start_server();
    fairlock_client *holder = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = TIMEOUT_MS;
    fairlock_lock *lock;
    OK(fairlock_acquire(holder, KEY("orphan"), &options, &lock));
    fairlock_lock_detach(lock);
    fairlock_client_close(holder);

    struct orphan_waiter waiter = {open_client(server), fairlock_cancel_token_new()};
    struct capture capture = capture_stderr();
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, wait_for_orphan, &waiter) == 0);
    expect_line(capture, "*disconnected*orphan*");

    fairlock_cancel(waiter.token);
    CHECK(pthread_join(thread, NULL) == 0);
    fairlock_cancel_token_free(waiter.token);
    fairlock_client_close(waiter.client);
    OK(fairlock_server_stop(server));
}

static void rejected_login_is_reported_on_stderr(void)
{
    static const char *const settings[] = {"secret", "right", NULL};
    fairlock_server *server;
    OK(fairlock_server_start(NULL, settings, &server));

    struct capture capture = capture_stderr();
    fairlock_client *client = open_client_at(fairlock_server_address(server));
    expect_line(capture, "*wrong or missing secret*");

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void *campaign_without_server(void *token)
{
    fairlock_client *client = open_client_at("127.0.0.1:1");
    fairlock_lock *lock;
    fairlock_use_cancel_token(token);
    CHECK(fairlock_campaign(client, KEY("leader"), KEY("me"), NULL, &lock) == FAIRLOCK_CANCELLED);
    fairlock_use_cancel_token(NULL);
    fairlock_client_close(client);
    return NULL;
}

static void outage_of_campaign_is_reported_on_stderr(void)
{
    struct capture capture = capture_stderr();
    fairlock_cancel_token *token = fairlock_cancel_token_new();
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, campaign_without_server, token) == 0);
    expect_line(capture, "*127.0.0.1:1*");

    fairlock_cancel(token);
    CHECK(pthread_join(thread, NULL) == 0);
    fairlock_cancel_token_free(token);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(last_error_is_thread_local),
        TEST(disconnected_holder_is_reported_on_stderr),
        TEST(rejected_login_is_reported_on_stderr),
        TEST(outage_of_campaign_is_reported_on_stderr),
        TEST(status_strings),
        TEST(wait_timeout),
        TEST(connection_failed),
        TEST(refused),
        TEST(wrong_secret),
        TEST(lock_lost),
        TEST(closed),
        TEST(server_error),
        TEST(server_settings),
        TEST(null_arguments),
        TEST(invalid_options),
        TEST(zero_selects_defaults),
        TEST(older_options),
        TEST(password_is_not_echoed),
        TEST(servers_from_env),
        TEST(invalid_env),
        TEST(no_sigpipe),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
