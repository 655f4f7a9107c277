/* TLS options. The certificates are in the directory $FAIRLOCK_TEST_CERTIFICATES. */

#define _XOPEN_SOURCE 700
#include "support.h"

/*
 * Returns the path of a test certificate or key. It stays valid for the next BUFFERS - 1 calls,
 * which suffices because no test needs more than three paths at a time.
 */
static const char *cert_path(const char *name)
{
    enum { BUFFERS = 8 };
    static char paths[BUFFERS][1024];
    static int next;
    char *path = paths[next];
    next = (next + 1) % BUFFERS;

    const char *directory = getenv("FAIRLOCK_TEST_CERTIFICATES");
    CHECK(directory != NULL);
    CHECK(snprintf(path, sizeof paths[0], "%s/%s", directory, name) < (int)sizeof paths[0]);
    return path;
}

static fairlock_server *start_tls_server(const char *certificate, const char *key,
                                         const char *client_ca)
{
    fairlock_server *server;
    /* Without a client CA, the list ends after the key. */
    const char *const settings[] = {
        "tls_cert", certificate,
        "tls_key", key,
        client_ca ? "tls_client_ca" : NULL, client_ca,
        NULL,
    };
    OK(fairlock_server_start(NULL, settings, &server));
    return server;
}

/* Connects and, unless `expected` is NULL, checks that the last error contains it. */
static fairlock_status try_connect(const fairlock_server *server, fairlock_client_options options,
                                   const char *expected)
{
    fairlock_client *client;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));
    fairlock_status status = fairlock_client_wait_connected(client);
    if (expected != NULL)
        check(strstr(fairlock_last_error(), expected) != NULL, fairlock_last_error(), __FILE__,
              __LINE__);
    fairlock_client_close(client);
    return status;
}

static fairlock_client_options options_with_ca(const char *ca)
{
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    options.ca_file = ca;
    /* Valgrind starts slowly. */
    options.connect_timeout_ms = TIMEOUT_MS;
    return options;
}

static void acquire_over_tls(void)
{
    fairlock_server *server =
        start_tls_server(cert_path("server.pem"), cert_path("server.key"), NULL);
    fairlock_client_options options = options_with_ca(cert_path("ca.pem"));
    options.server_name = "localhost";
    /* Under valgrind, the process's first handshake can exceed the server's limit of 5 s. */
    options.retry_for_ms = TIMEOUT_MS;

    fairlock_client *client;
    fairlock_lock *lock;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));

    for (int i = 0; i < 50; i++) {
        OK(fairlock_acquire(client, KEY("order:42"), NULL, &lock));
        CHECK(fairlock_lock_token(lock) > 0);
        OK(fairlock_release(lock));
    }

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void mutual_tls(void)
{
    fairlock_server *server =
        start_tls_server(cert_path("server.pem"), cert_path("server.key"), cert_path("ca.pem"));
    fairlock_client_options options = options_with_ca(cert_path("ca.pem"));
    options.cert_file = cert_path("client.pem");
    options.key_file = cert_path("client.key");
    OK(try_connect(server, options, NULL));

    options = options_with_ca(cert_path("ca.pem"));
    CHECK(try_connect(server, options, "requires a client certificate") ==
          FAIRLOCK_CONNECTION_FAILED);
    OK(fairlock_server_stop(server));
}

static void handshake_errors(void)
{
    fairlock_server *untrusted =
        start_tls_server(cert_path("stranger.pem"), cert_path("stranger.key"), NULL);
    fairlock_client_options options = options_with_ca(cert_path("ca.pem"));
    CHECK(try_connect(untrusted, options, "not signed by a trusted CA") ==
          FAIRLOCK_CONNECTION_FAILED);

    options = options_with_ca(NULL);
    options.tls = FAIRLOCK_TLS_OFF;
    CHECK(try_connect(untrusted, options, "this port requires TLS") == FAIRLOCK_REFUSED);
    OK(fairlock_server_stop(untrusted));

    fairlock_server *plain = start_server();
    options = options_with_ca(cert_path("ca.pem"));
    CHECK(try_connect(plain, options, "does not use TLS") == FAIRLOCK_CONNECTION_FAILED);
    OK(fairlock_server_stop(plain));
}

static void invalid_tls_options(void)
{
    fairlock_client *client;

    /* The CA file does not exist. */
    fairlock_client_options options = options_with_ca(cert_path("no-such.pem"));
    CHECK(fairlock_client_open("localhost", &options, &client) == FAIRLOCK_INVALID_ARGUMENT);
    CHECK(strstr(fairlock_last_error(), "no-such.pem") != NULL);

    /* The mode is none of the FAIRLOCK_TLS_ constants. */
    options = options_with_ca(NULL);
    options.tls = 7;
    CHECK(fairlock_client_open("localhost", &options, &client) == FAIRLOCK_INVALID_ARGUMENT);
    CHECK(strstr(fairlock_last_error(), "invalid tls value 7") != NULL);

    /* The server's certificate has expired. */
    fairlock_server *server;
    const char *const settings[] = {"tls_cert", cert_path("expired.pem"),
                                    "tls_key", cert_path("expired.key"), NULL};
    CHECK(fairlock_server_start(NULL, settings, &server) == FAIRLOCK_SERVER_ERROR);
    CHECK(strstr(fairlock_last_error(), "certificate: expired") != NULL);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(acquire_over_tls),
        TEST(mutual_tls),
        TEST(handshake_errors),
        TEST(invalid_tls_options),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
