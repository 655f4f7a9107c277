/* The warnings that explain why a call waits or fails. Only a log callback receives them. */

#define _XOPEN_SOURCE 700
#include "support.h"

#include <fnmatch.h>

/* No server listens on this port. */
#define DEAD_ADDRESS "127.0.0.1:1"

/* A warning that a test waits for. */
struct expected_warning {
    const char *pattern; /* A glob for the message. */
    struct event logged;
};

static void match_warning(void *data, const fairlock_log_record *record)
{
    struct expected_warning *expected = data;
    if (record->level == FAIRLOCK_LOG_WARN && fnmatch(expected->pattern, record->message, 0) == 0)
        event_signal(&expected->logged);
}

static fairlock_client *open_logging_client(const char *address, struct expected_warning *expected)
{
    fairlock_client *client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    options.connect_timeout_ms = TIMEOUT_MS;
    options.on_log = match_warning;
    options.on_log_data = expected;
    OK(fairlock_client_open(address, &options, &client));
    return client;
}

struct waiter {
    fairlock_client *client;
    fairlock_cancel_token *token;
};

static void *wait_for_orphan(void *argument)
{
    struct waiter *waiter = argument;
    fairlock_lock *lock;
    fairlock_use_cancel_token(waiter->token);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_acquire(waiter->client, KEY("orphan"), NULL, &lock));
    fairlock_use_cancel_token(NULL);
    return NULL;
}

static void disconnected_holder_is_logged(void)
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
    struct expected_warning warning = {"*disconnected*orphan*", EVENT_INIT};
    fairlock_client *client = open_logging_client(fairlock_server_address(server), &warning);
    struct waiter waiter = {client, fairlock_cancel_token_new()};
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, wait_for_orphan, &waiter) == 0);
    event_wait(&warning.logged, 1);

    fairlock_cancel(waiter.token);
    CHECK(pthread_join(thread, NULL) == 0);
    fairlock_cancel_token_free(waiter.token);
    fairlock_client_close(waiter.client);
    OK(fairlock_server_stop(server));
}

static fairlock_server *start_server_with_secret(void)
{
    static const char *const settings[] = {"secret", "right", NULL};
    fairlock_server *server;
    OK(fairlock_server_start(NULL, settings, &server));
    return server;
}

static void rejected_login_is_logged(void)
{
    fairlock_server *server = start_server_with_secret();

    /* The client has no secret. It connects in the background, so the warning needs no call. */
    struct expected_warning warning = {"*wrong or missing secret*", EVENT_INIT};
    fairlock_client *client = open_logging_client(fairlock_server_address(server), &warning);
    event_wait(&warning.logged, 1);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* A daemon that has closed stderr gets descriptor 2 for the next file that it opens. */
static void client_without_callback_writes_nothing_to_descriptor_2(void)
{
    fairlock_server *server = start_server_with_secret();
    FILE *data = tmpfile();
    CHECK(data != NULL);
    int original = dup(STDERR_FILENO);
    CHECK(dup2(fileno(data), STDERR_FILENO) >= 0);

    /* The rejected login causes a warning, and closing waits for the log. */
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_status status = fairlock_acquire(client, KEY("k"), NULL, &lock);
    fairlock_client_close(client);

    CHECK(dup2(original, STDERR_FILENO) >= 0);
    CHECK(close(original) == 0);
    CHECK_STATUS(FAIRLOCK_REFUSED, status);
    CHECK(lseek(fileno(data), 0, SEEK_END) == 0);

    CHECK(fclose(data) == 0);
    OK(fairlock_server_stop(server));
}

static void *campaign(void *argument)
{
    struct waiter *waiter = argument;
    fairlock_lock *lock;
    fairlock_use_cancel_token(waiter->token);
    CHECK_STATUS(FAIRLOCK_CANCELLED,
                 fairlock_campaign(waiter->client, KEY("leader"), KEY("me"), NULL, &lock));
    fairlock_use_cancel_token(NULL);
    return NULL;
}

/* A campaign retries forever instead of failing, so only a warning reveals the outage. */
static void outage_of_campaign_is_logged(void)
{
    struct expected_warning warning = {"*" DEAD_ADDRESS "*", EVENT_INIT};
    fairlock_client *client = open_logging_client(DEAD_ADDRESS, &warning);
    struct waiter waiter = {client, fairlock_cancel_token_new()};
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, campaign, &waiter) == 0);
    event_wait(&warning.logged, 1);

    fairlock_cancel(waiter.token);
    CHECK(pthread_join(thread, NULL) == 0);
    fairlock_cancel_token_free(waiter.token);
    fairlock_client_close(client);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(disconnected_holder_is_logged),
        TEST(rejected_login_is_logged),
        TEST(client_without_callback_writes_nothing_to_descriptor_2),
        TEST(outage_of_campaign_is_logged),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
