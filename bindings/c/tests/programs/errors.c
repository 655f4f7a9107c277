/* How failures are reported: by a status, a code and a message, and never by a signal. */

#define _XOPEN_SOURCE 700
#include "mock_server.h"

/* The fencing token of a mock server's grants. Any valid token would do. */
enum { MOCK_TOKEN = 7 };

static void expired_wait_is_a_timeout(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_lock *none = (fairlock_lock *)client; /* Not NULL, so that the call must reset it. */

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

    options.wait_ms = 50; /* The key stays held, so any wait times out. */
    double started = seconds_now();
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_acquire(client, KEY("k"), &options, &none));
    double waited = seconds_now() - started;

    CHECK(waited >= (double)options.wait_ms / 1000);
    CHECK(none == NULL);
    CHECK(strstr(fairlock_last_error(), "timed out") != NULL);
    CHECK_STR("", fairlock_last_code());

    /* The request has left the queue, so it is not granted after the release. */
    OK(fairlock_release(lock));
    CHECK(queue_length(client, KEY("k")) == 0);
    CHECK(is_free(client, KEY("k")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* Stores the address of a server that has stopped. */
static void unused_address(char *address, size_t size)
{
    fairlock_server *server = start_server();
    snprintf(address, size, "%s", fairlock_server_address(server));
    OK(fairlock_server_stop(server));
}

static void unreachable_server_is_a_connection_failure(void)
{
    char address[FAIRLOCK_ADDRESS_SIZE];
    fairlock_client *client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;

    unused_address(address, sizeof address);
    options.retry_for_ms = FAIRLOCK_NO_RETRY;
    OK(fairlock_client_open(address, &options, &client));

    fairlock_lock *lock = (fairlock_lock *)client; /* Not NULL, so that the call must reset it. */
    double started = seconds_now();
    CHECK_STATUS(FAIRLOCK_CONNECTION_FAILED, fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK(lock == NULL);
    CHECK(seconds_now() - started < TIMEOUT_SECONDS);
    CHECK(strstr(fairlock_last_error(), address) != NULL);

    CHECK_STATUS(FAIRLOCK_CONNECTION_FAILED, fairlock_client_wait_connected(client));
    fairlock_client_close(client);
}

/* Rejects every request, and uses its key as the error code. */
static void reply_error(FILE *out, char op, const char *key, const char *tag)
{
    fprintf(out, "E %c %s %s %s injected error\n", op, key, key, tag);
}

static void error_reply_is_a_refusal_with_its_code(void)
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

    /* The code "lease" is the exception, because a rejected lease is the caller's mistake. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("lease"), NULL, &lock));

    fairlock_client_close(client);
    mock_stop(&server);
}

static void wrong_secret_is_refused(void)
{
    static const char *const settings[] = {"secret", "right", NULL};
    fairlock_server *server;
    fairlock_client *client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_lock *lock;

    OK(fairlock_server_start(NULL, settings, &server));

    /* The right secret is accepted. */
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

/* Grants every acquire, and replies to any other request that its token is stale. */
static void reply_stale(FILE *out, char op, const char *key, const char *tag)
{
    if (op == 'A')
        fprintf(out, "A %s %d %s\n", key, MOCK_TOKEN, tag);
    else
        fprintf(out, "%c %s stale %s\n", op, key, tag);
}

static void stale_reply_is_a_lost_lock(void)
{
    struct mock_server server;
    fairlock_client *client;
    fairlock_lock *lock;

    mock_start(&server, reply_stale);
    client = open_client_at(server.address);

    /* A release discovers the loss. */
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK(fairlock_last_lost_reason() == FAIRLOCK_LOST_TAKEN);
    CHECK_STR("", fairlock_last_code());

    /* So does a renewal. */
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_renew(lock, 0));
    CHECK(!fairlock_lock_held(lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));

    fairlock_client_close(client);
    mock_stop(&server);
}

static void *closed_while_waiting(void *client)
{
    fairlock_lock *lock = client; /* Not NULL, so that the call must reset it. */
    CHECK_STATUS(FAIRLOCK_CLOSED, fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK(lock == NULL);
    return NULL;
}

static void close_fails_a_waiting_call(void)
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

static void address_in_use_is_a_server_error(void)
{
    fairlock_server *server = start_server();
    fairlock_server *second = server; /* Not NULL, so that the call must reset it. */

    CHECK_STATUS(FAIRLOCK_SERVER_ERROR,
                 fairlock_server_start(fairlock_server_address(server), NULL, &second));
    CHECK(second == NULL);
    CHECK(strstr(fairlock_last_error(), fairlock_server_address(server)) != NULL);

    OK(fairlock_server_stop(server));
}

static void reply_to_acquire_only(FILE *out, char op, const char *key, const char *tag)
{
    if (op == 'A')
        fprintf(out, "A %s %d %s\n", key, MOCK_TOKEN, tag);
}

/*
 * Checks that calls fail with a status once the server has gone. This is unlikely to provoke
 * SIGPIPE: the client drops a connection as soon as it reads its end, and writes no more to it.
 */
static void call_after_server_has_gone(void)
{
    struct mock_server mock;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_client *client;
    fairlock_lock *lock;

    /* The acquire establishes a connection, which the server then closes. */
    mock_start(&mock, reply_to_acquire_only);
    options.retry_for_ms = FAIRLOCK_NO_RETRY;
    OK(fairlock_client_open(mock.address, &options, &client));
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    mock_stop(&mock);

    /* The first call may still use the connection. A few more fail to dial the closed port. */
    enum { CALLS = 3 };
    for (int i = 0; i < CALLS; i++) {
        fairlock_lock *none;
        CHECK_STATUS(FAIRLOCK_CONNECTION_FAILED, fairlock_acquire(client, KEY("j"), NULL, &none));
    }

    /* Detach the lock, because a release would still be retrying when the program exits. */
    fairlock_lock_detach(lock);
    fairlock_client_close(client);
}

static void grant_and_release(FILE *out, char op, const char *key, const char *tag)
{
    reply_to_acquire_only(out, op, key, tag);
    if (op == 'R')
        fprintf(out, "R %s ok %s\n", key, tag);
}

/* Makes writes fail with EPIPE on this process's connections to `mock`. Returns their number. */
static int break_connections_to(const struct mock_server *mock)
{
    enum { MAX_DESCRIPTORS = 1024 }; /* Far more than this program opens. */
    int port = atoi(strrchr(mock->address, ':') + 1);
    int broken = 0;

    for (int fd = 0; fd < MAX_DESCRIPTORS; fd++) {
        struct sockaddr_in peer;
        socklen_t length = sizeof peer;
        if (getpeername(fd, (struct sockaddr *)&peer, &length) != 0)
            continue;
        if (peer.sin_family == AF_INET && ntohs(peer.sin_port) == port) {
            CHECK(shutdown(fd, SHUT_WR) == 0);
            broken += 1;
        }
    }
    return broken;
}

/*
 * A call writes its request on the caller's thread, which does not block SIGPIPE. The mock keeps
 * its side of a connection open, so the client detects the failure only by that write.
 */
static void provoke_sigpipe_in_client(void)
{
    struct mock_server mock;
    fairlock_lock *lock;

    mock_start(&mock, grant_and_release);
    fairlock_client *client = open_client_at(mock.address);
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

    /* Each call fails to write, and succeeds on a new connection. */
    CHECK(break_connections_to(&mock) > 0);
    OK(fairlock_release(lock));
    CHECK(break_connections_to(&mock) > 0);
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

    OK(fairlock_release(lock));
    fairlock_client_close(client);
    mock_stop(&mock);
}

/* Sends two acquires and three status requests, and resets the connection without reading. */
static void send_requests_and_reset(const fairlock_server *server)
{
    static const char requests[] = "A k 30 0 #1\nA k 30 0 #2\nS\nS\nS\n";

    const char *colon = strrchr(fairlock_server_address(server), ':');
    struct sockaddr_in address;
    memset(&address, 0, sizeof address);
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    address.sin_port = htons((uint16_t)atoi(colon + 1));

    int fd = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(connect(fd, (struct sockaddr *)&address, sizeof address) == 0);

    /* Closing with a linger time of zero sends a reset. */
    struct linger reset = {.l_onoff = 1, .l_linger = 0};
    CHECK(setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset) == 0);
    CHECK(write(fd, requests, sizeof requests - 1) > 0);
    close(fd);
}

static void provoke_sigpipe_in_server(void)
{
    fairlock_server *server = start_server();

    /* The reset races the server's replies, so try an arbitrary number of times. */
    enum { CONNECTIONS = 20 };
    for (int i = 0; i < CONNECTIONS; i++)
        send_requests_and_reset(server);

    /* The server still accepts clients. */
    fairlock_client *client = open_client(server);
    OK(fairlock_client_wait_connected(client));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* SIGPIPE is fatal by default in C programs, so it would kill this test. */
static void process_survives_broken_connections(void)
{
    CHECK(signal(SIGPIPE, SIG_DFL) != SIG_ERR);
    call_after_server_has_gone();
    provoke_sigpipe_in_client();
    provoke_sigpipe_in_server();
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

    /* The message names the argument that is NULL: "client" here, "token" on the other thread. */
    fairlock_client_wait_connected(NULL);
    CHECK(strstr(fairlock_last_error(), "client") != NULL);

    pthread_create(&thread, NULL, fail_on_new_thread, NULL);
    pthread_join(thread, NULL);
    CHECK(strstr(fairlock_last_error(), "client") != NULL);
}

static void status_reason_and_version_strings_match_the_header(void)
{
    /* The statuses are literals, because their values are part of the ABI. */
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

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(last_error_is_thread_local),
        TEST(status_reason_and_version_strings_match_the_header),
        TEST(expired_wait_is_a_timeout),
        TEST(unreachable_server_is_a_connection_failure),
        TEST(error_reply_is_a_refusal_with_its_code),
        TEST(wrong_secret_is_refused),
        TEST(stale_reply_is_a_lost_lock),
        TEST(close_fails_a_waiting_call),
        TEST(address_in_use_is_a_server_error),
        TEST(process_survives_broken_connections),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
