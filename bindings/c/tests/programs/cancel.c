/* Cancellation tokens and pthread_cancel(). */

#define _XOPEN_SOURCE 700
#include "mock_server.h"

static fairlock_client *client;
static fairlock_cancel_token *token;
static struct event requests = EVENT_INIT;

/*
 * Grants an acquire ('A') of the key "held", and confirms cancellations ('C'). Counts any other
 * request in `requests`, and never replies to it.
 */
static void stall(FILE *out, char op, const char *key, const char *tag)
{
    if (op == 'A' && strcmp(key, "held") == 0)
        fprintf(out, "A %s 7 %s\n", key, tag);
    else if (op == 'C')
        fprintf(out, "C %s ok %s\n", key, tag);
    else
        event_signal(&requests);
}

/* The blocking calls that send a request. */
enum {
    ACQUIRE,
    TRY_ACQUIRE,
    ACQUIRE_ALL,
    TRY_ACQUIRE_ALL,
    ATTACH,
    CAMPAIGN,
    GET_LEADER,
    OBSERVE,
    INSPECT,
    LOCKED,
    HOLDERS,
    WAITERS,
    LOCKS,
    STATUS,
    RENEW_TOKEN,
    RELEASE_TOKEN,
    FORCE_RELEASE,
    RENEW,
    RELEASE,
    CALLS
};

static fairlock_status call(int which, fairlock_lock *held)
{
    const char *const keys[] = {"k", "l"};
    fairlock_lock *lock;
    fairlock_result *result;
    int locked;

    switch (which) {
    case ACQUIRE: return fairlock_acquire(client, KEY("k"), NULL, &lock);
    case TRY_ACQUIRE: return fairlock_try_acquire(client, KEY("k"), NULL, &lock);
    case ACQUIRE_ALL: return fairlock_acquire_all(client, keys, NULL, 2, NULL, &lock);
    case TRY_ACQUIRE_ALL: return fairlock_try_acquire_all(client, keys, NULL, 2, NULL, &lock);
    case ATTACH: return fairlock_attach(client, KEY("k"), 7, NULL, &lock);
    case CAMPAIGN: return fairlock_campaign(client, KEY("k"), KEY("v"), NULL, &lock);
    case GET_LEADER: return fairlock_get_leader(client, KEY("k"), &result);
    case OBSERVE: return fairlock_observe(client, KEY("k"), 0, &result);
    case INSPECT: return fairlock_inspect(client, KEY("k"), &result);
    case LOCKED: return fairlock_locked(client, KEY("k"), &locked);
    case HOLDERS: return fairlock_holders(client, KEY("k"), 1, &result);
    case WAITERS: return fairlock_waiters(client, KEY("k"), 1, &result);
    case LOCKS: return fairlock_locks(client, NULL, 0, NULL, 0, 1, &result);
    case STATUS: return fairlock_client_status(client, &result);
    case RENEW_TOKEN: return fairlock_renew_token(client, KEY("k"), 7, 1000);
    case RELEASE_TOKEN: return fairlock_release_token(client, KEY("k"), 7);
    case FORCE_RELEASE: return fairlock_force_release(client, KEY("k"), NULL);
    case RENEW: return fairlock_lock_renew(held, 0);
    default: return fairlock_release(fairlock_lock_retain(held));
    }
}

static void *cancel_after_request(void *unused)
{
    event_wait(&requests, 1);
    OK(fairlock_cancel(token));
    return unused;
}

static void cancel_pending_call(void *which)
{
    struct mock_server server;
    fairlock_lock *held;
    pthread_t thread;

    mock_start(&server, stall);
    client = open_client_at(server.address);
    OK(fairlock_acquire(client, KEY("held"), NULL, &held));

    token = fairlock_cancel_token_new();
    CHECK(fairlock_use_cancel_token(token) == NULL);
    pthread_create(&thread, NULL, cancel_after_request, NULL);
    CHECK_STATUS(FAIRLOCK_CANCELLED, call(*(int *)which, held));
    pthread_join(thread, NULL);

    /* The token stays cancelled. */
    CHECK_STATUS(FAIRLOCK_CANCELLED, call(*(int *)which, held));
}

/* Each call has its own process, because closing would wait for the stalled server. */
static void token_cancels_every_request(void)
{
    for (int which = 0; which < CALLS; which++)
        in_child(cancel_pending_call, &which);
}

/* Waits for the loss of `lock`, or for the key "k" if `lock` is NULL. */
static void *wait_with_token(void *lock)
{
    fairlock_lock *none;
    fairlock_use_cancel_token(token);
    if (lock != NULL)
        CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_lock_wait_lost(lock, 0, NULL));
    else
        CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_acquire(client, KEY("k"), NULL, &none));
    return NULL;
}

static void unexpected(void *data, fairlock_status status, fairlock_lock *lock)
{
    (void)data;
    (void)status;
    (void)lock;
    CHECK(!"unexpected callback");
}

static void freeing_a_token_deselects_it(void)
{
    token = fairlock_cancel_token_new();
    fairlock_use_cancel_token(token);
    fairlock_cancel_token_free(fairlock_cancel_token_new());
    CHECK(fairlock_use_cancel_token(token) == token);
    fairlock_cancel_token_free(token);
    CHECK(fairlock_use_cancel_token(NULL) == NULL);
}

static void token_cancels_calls_of_the_threads_that_use_it(void)
{
    fairlock_server *server = start_server();
    fairlock_lock *lock;
    fairlock_lock *none;
    enum { THREADS = 3 };
    pthread_t threads[THREADS];

    client = open_client(server);
    token = fairlock_cancel_token_new();

    /* The lease outlasts wait_until_free(), so only a release can free the key in time. */
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = 10 * TIMEOUT_MS;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));

    /* The first thread waits for a loss, and the others queue for the key. */
    for (int i = 0; i < THREADS; i++)
        pthread_create(&threads[i], NULL, wait_with_token, i == 0 ? lock : NULL);
    wait_for_queue(client, KEY("k"), THREADS - 1);

    OK(fairlock_cancel(token));
    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    wait_for_queue(client, KEY("k"), 0);

    /* Only a release still takes effect with a cancelled token. */
    fairlock_use_cancel_token(token);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_acquire(client, KEY("free"), NULL, &none));
    CHECK_STATUS(FAIRLOCK_CANCELLED,
                 fairlock_acquire_async(client, KEY("free"), NULL, unexpected, NULL));
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_release(fairlock_lock_retain(lock)));
    CHECK(!fairlock_lock_held(lock));
    CHECK(fairlock_use_cancel_token(NULL) == token);
    wait_until_free(client, KEY("k"));

    fairlock_lock_free(lock);
    fairlock_cancel_token_free(token);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/*
 * Cancels its own thread and then uses the library. Any cancellation point inside the library
 * would end the thread before it stores the ID of its child process in `data`.
 */
static void *use_library_while_cancelled(void *finished)
{
    char address[FAIRLOCK_ADDRESS_SIZE];
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_server *server;
    fairlock_client *none;
    fairlock_lock *lock;
    int locked;

    CHECK(pthread_cancel(pthread_self()) == 0);

    /* Opening a file is a cancellation point, even if the file does not exist. */
    options.secret_file = "/no/such/file";
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_client_open(NULL, &options, &none));

    OK(fairlock_server_reserve_address(address, sizeof address));
    OK(fairlock_server_start(address, NULL, &server));
    client = open_client(server);

    /* These calls block. */
    OK(fairlock_acquire(client, KEY("a"), NULL, &lock));
    OK(fairlock_lock_renew(lock, 0));
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_lock_wait_lost(lock, 1, NULL));
    OK(fairlock_locked(client, KEY("a"), &locked));
    OK(fairlock_release(lock));

    /* These locks are released in the background. */
    OK(fairlock_acquire(client, KEY("b"), NULL, &lock));
    fairlock_lock_free(lock);
    OK(fairlock_acquire(client, KEY("c"), NULL, &lock));
    OK(fairlock_release_async(lock, NULL, NULL));

    /* The library's fork handler calls close(), which is a cancellation point. */
    pid_t child = fork();
    if (child == 0) {
        execlp("true", "true", (char *)NULL);
        _exit(1);
    }

    /* Releasing the last handle waits for the background threads. */
    OK(fairlock_acquire(client, KEY("d"), NULL, &lock));
    fairlock_client_close(client);
    OK(fairlock_release(lock));

    /* So does closing the last client. */
    fairlock_client_close(open_client(server));
    OK(fairlock_server_stop(server));

    *(pid_t *)finished = child;
    pthread_testcancel();
    return NULL;
}

static void pthread_cancel_is_postponed(void)
{
    pthread_t thread;
    pid_t child = 0;
    void *result;
    int status;

    pthread_create(&thread, NULL, use_library_while_cancelled, &child);
    pthread_join(thread, &result);

    CHECK(result == PTHREAD_CANCELED);
    CHECK(child > 0);
    CHECK(waitpid(child, &status, 0) == child);
    CHECK(status == 0);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(token_cancels_every_request),
        TEST(freeing_a_token_deselects_it),
        TEST(token_cancels_calls_of_the_threads_that_use_it),
        TEST(pthread_cancel_is_postponed),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
