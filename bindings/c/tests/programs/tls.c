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

/* Checks that connecting fails with `status`, and with an error that contains `message`. */
static void check_connect_fails(const fairlock_server *server, fairlock_client_options options,
                                fairlock_status status, const char *message)
{
    fairlock_client *client;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));
    CHECK_STATUS(status, fairlock_client_wait_connected(client));
    CHECK(strstr(fairlock_last_error(), message) != NULL);
    fairlock_client_close(client);
}

static fairlock_client_options options_with_ca(const char *ca)
{
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    options.ca_file = ca;
    /* Valgrind starts slowly. */
    options.connect_timeout_ms = TIMEOUT_MS;
    return options;
}

static void acquires_and_releases_over_tls(void)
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

    /* An arbitrary number of rounds shows that the connection keeps working after the handshake. */
    enum { ROUNDS = 50 };
    for (int i = 0; i < ROUNDS; i++) {
        OK(fairlock_acquire(client, KEY("order:42"), NULL, &lock));
        CHECK(fairlock_lock_token(lock) > 0);
        OK(fairlock_release(lock));
    }

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void mutual_tls_requires_client_certificate(void)
{
    fairlock_server *server =
        start_tls_server(cert_path("server.pem"), cert_path("server.key"), cert_path("ca.pem"));

    /* A client with a certificate connects. */
    fairlock_client_options options = options_with_ca(cert_path("ca.pem"));
    options.cert_file = cert_path("client.pem");
    options.key_file = cert_path("client.key");
    fairlock_client *client;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));
    OK(fairlock_client_wait_connected(client));
    fairlock_client_close(client);

    /* A client without one does not. */
    options = options_with_ca(cert_path("ca.pem"));
    check_connect_fails(server, options, FAIRLOCK_CONNECTION_FAILED,
                        "requires a client certificate");

    OK(fairlock_server_stop(server));
}

static void failed_handshake_names_its_cause(void)
{
    /* The client's CA has not signed the server's certificate. */
    fairlock_server *untrusted =
        start_tls_server(cert_path("stranger.pem"), cert_path("stranger.key"), NULL);
    fairlock_client_options options = options_with_ca(cert_path("ca.pem"));
    check_connect_fails(untrusted, options, FAIRLOCK_CONNECTION_FAILED,
                        "not signed by a trusted CA");

    /* Only the server uses TLS. */
    options = options_with_ca(NULL);
    options.tls = FAIRLOCK_TLS_OFF;
    check_connect_fails(untrusted, options, FAIRLOCK_REFUSED, "this port requires TLS");
    OK(fairlock_server_stop(untrusted));

    /* Only the client uses TLS. */
    fairlock_server *plain = start_server();
    options = options_with_ca(cert_path("ca.pem"));
    check_connect_fails(plain, options, FAIRLOCK_CONNECTION_FAILED, "does not use TLS");
    OK(fairlock_server_stop(plain));
}

static void invalid_tls_options_are_rejected(void)
{
    fairlock_client *client;

    /* The CA file does not exist. */
    fairlock_client_options options = options_with_ca(cert_path("no-such.pem"));
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_client_open("localhost", &options, &client));
    CHECK(strstr(fairlock_last_error(), "no-such.pem") != NULL);

    /* The mode is none of the FAIRLOCK_TLS_ constants. */
    options = options_with_ca(NULL);
    options.tls = 7;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_client_open("localhost", &options, &client));
    CHECK(strstr(fairlock_last_error(), "invalid tls value 7") != NULL);

    /* The server's certificate has expired. */
    fairlock_server *server;
    const char *const settings[] = {"tls_cert", cert_path("expired.pem"),
                                    "tls_key", cert_path("expired.key"), NULL};
    CHECK_STATUS(FAIRLOCK_SERVER_ERROR, fairlock_server_start(NULL, settings, &server));
    CHECK(strstr(fairlock_last_error(), "certificate: expired") != NULL);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(acquires_and_releases_over_tls),
        TEST(mutual_tls_requires_client_certificate),
        TEST(failed_handshake_names_its_cause),
        TEST(invalid_tls_options_are_rejected),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
