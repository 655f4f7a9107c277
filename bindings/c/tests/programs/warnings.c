/* The warnings that a client without a log callback prints to stderr. */

#define _XOPEN_SOURCE 700
#include "support.h"

#include <fnmatch.h>
#include <poll.h>

/* No server listens on this port. */
#define DEAD_ADDRESS "127.0.0.1:1"

/* A generous limit on the wait for a warning. Only a failing test reaches it. */
enum { WARNING_TIMEOUT_MS = TIMEOUT_MS / 2 };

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

static void restore_stderr(struct capture capture)
{
    CHECK(dup2(capture.original, STDERR_FILENO) >= 0);
    CHECK(close(capture.original) == 0);
    CHECK(close(capture.pipe[0]) == 0);
    CHECK(close(capture.pipe[1]) == 0);
}

/* Reads one line, which can arrive in several writes. After a timeout, the line is incomplete. */
static void read_line(int fd, char *line, size_t size)
{
    struct pollfd input = {.fd = fd, .events = POLLIN};
    size_t length = 0;

    while (length < size - 1) {
        int ready = poll(&input, 1, WARNING_TIMEOUT_MS);
        if (ready != 1)
            break;

        char byte;
        ssize_t count = read(fd, &byte, 1);
        if (count != 1 || byte == '\n')
            break;

        line[length] = byte;
        length += 1;
    }
    line[length] = '\0';
}

/* Ends the capture after its first line, and checks that the line matches the glob `pattern`. */
static void finish_capture(struct capture capture, const char *pattern)
{
    char line[512];
    read_line(capture.pipe[0], line, sizeof line);
    restore_stderr(capture);

    if (fnmatch(pattern, line, 0) != 0) {
        fprintf(stderr, "the warning is \"%s\", expected \"%s\"\n", line, pattern);
        abort();
    }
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
    finish_capture(capture, "*disconnected*orphan*");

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
    finish_capture(capture, "*wrong or missing secret*");

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void *campaign_without_server(void *token)
{
    fairlock_client *client = open_client_at(DEAD_ADDRESS);
    fairlock_lock *lock;
    fairlock_use_cancel_token(token);
    CHECK_STATUS(FAIRLOCK_CANCELLED,
                 fairlock_campaign(client, KEY("leader"), KEY("me"), NULL, &lock));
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
    finish_capture(capture, "*" DEAD_ADDRESS "*");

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
