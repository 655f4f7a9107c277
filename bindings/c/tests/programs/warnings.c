/* The warnings that a client without a log callback prints to stderr. */

#define _XOPEN_SOURCE 700
#include "support.h"

#include <fnmatch.h>
#include <poll.h>

/* A redirection of stderr to a pipe. While it lasts, it hides the message of a failed check too. */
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
    const int timeout_ms = TIMEOUT_MS / 2;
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
    /* Outlasts the 5 s after which a waiter looks for the reason of its wait. */
    options.lease_ms = TIMEOUT_MS;

    /* The holder disconnects, and leaves its grant behind. */
    fairlock_lock *lock;
    OK(fairlock_acquire(holder, KEY("orphan"), &options, &lock));
    fairlock_lock_detach(lock);
    fairlock_client_close(holder);

    /* Another client waits for the key, and warns. */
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

    /* The client has no secret. It connects in the background, so the warning needs no call. */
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

/* A campaign retries forever instead of failing, so only a warning reveals the outage. */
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
        TEST(disconnected_holder_is_reported_on_stderr),
        TEST(rejected_login_is_reported_on_stderr),
        TEST(outage_of_campaign_is_reported_on_stderr),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
