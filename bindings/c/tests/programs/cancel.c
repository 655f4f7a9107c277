/* Cancellation tokens and pthread_cancel(). */

#define _XOPEN_SOURCE 700
#include "mock_server.h"

/* Any valid values would do, because the mock server does not check them. */
enum { FENCING_TOKEN = 7, LEASE_MS = 1000, LIMIT = 1 };

/* A test shares these with its threads. */
static fairlock_client *client;
static fairlock_cancel_token *token;

/* This is global, because a mock handler takes no data. */
static struct event requests = EVENT_INIT;

/*
 * Grants an acquire ('A') of the key "held", and confirms cancellations ('C'). Counts any other
 * request in `requests`, and never replies to it.
 */
static void stall(FILE *out, char op, const char *key, const char *tag)
{
    if (op == 'A' && strcmp(key, "held") == 0)
        fprintf(out, "A %s %d %s\n", key, FENCING_TOKEN, tag);
    else if (op == 'C')
        fprintf(out, "C %s ok %s\n", key, tag);
    else
        event_signal(&requests);
}

/* The blocking calls that send a request. */
enum call {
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
    CALL_COUNT
};

static fairlock_status make_call(enum call call, fairlock_lock *held)
{
    const char *const keys[] = {"k", "l"};
    const size_t count = sizeof keys / sizeof *keys;
    const uint64_t no_leader = 0;
    fairlock_lock *lock;
    fairlock_result *result;
    int locked;

    switch (call) {
    case ACQUIRE: return fairlock_acquire(client, KEY("k"), NULL, &lock);
    case TRY_ACQUIRE: return fairlock_try_acquire(client, KEY("k"), NULL, &lock);
    case ACQUIRE_ALL: return fairlock_acquire_all(client, keys, NULL, count, NULL, &lock);
    case TRY_ACQUIRE_ALL: return fairlock_try_acquire_all(client, keys, NULL, count, NULL, &lock);
    case ATTACH: return fairlock_attach(client, KEY("k"), FENCING_TOKEN, NULL, &lock);
    case CAMPAIGN: return fairlock_campaign(client, KEY("k"), KEY("v"), NULL, &lock);
    case GET_LEADER: return fairlock_get_leader(client, KEY("k"), &result);
    case OBSERVE: return fairlock_observe(client, KEY("k"), no_leader, &result);
    case INSPECT: return fairlock_inspect(client, KEY("k"), &result);
    case LOCKED: return fairlock_locked(client, KEY("k"), &locked);
    case HOLDERS: return fairlock_holders(client, KEY("k"), LIMIT, &result);
    case WAITERS: return fairlock_waiters(client, KEY("k"), LIMIT, &result);
    case LOCKS: return fairlock_locks(client, NULL, 0, NULL, 0, LIMIT, &result);
    case STATUS: return fairlock_client_status(client, &result);
    case RENEW_TOKEN: return fairlock_renew_token(client, KEY("k"), FENCING_TOKEN, LEASE_MS);
    case RELEASE_TOKEN: return fairlock_release_token(client, KEY("k"), FENCING_TOKEN);
    case FORCE_RELEASE: return fairlock_force_release(client, KEY("k"), NULL);
    case RENEW: return fairlock_lock_renew(held, 0);
    /* A release frees a reference even if it fails, and the caller uses `held` again. */
    case RELEASE: return fairlock_release(fairlock_lock_retain(held));
    default: abort();
    }
}

static void *cancel_after_request(void *unused)
{
    event_wait(&requests, 1);
    OK(fairlock_cancel(token));
    return unused;
}

static void cancel_pending_call(void *data)
{
    const enum call *call = data;
    struct mock_server server;
    fairlock_lock *held;
    pthread_t thread;

    mock_start(&server, stall);
    client = open_client_at(server.address);
    OK(fairlock_acquire(client, KEY("held"), NULL, &held));

    token = fairlock_cancel_token_new();
    fairlock_cancel_token *previous = fairlock_use_cancel_token(token);
    CHECK(previous == NULL);

    /* Another thread cancels the call once its request has reached the server. */
    pthread_create(&thread, NULL, cancel_after_request, NULL);
    CHECK_STATUS(FAIRLOCK_CANCELLED, make_call(*call, held));
    pthread_join(thread, NULL);

    /* The token stays cancelled. */
    CHECK_STATUS(FAIRLOCK_CANCELLED, make_call(*call, held));
}

/* Each call has its own process, because closing would wait for the stalled server. */
static void token_cancels_every_blocking_request(void)
{
    for (enum call call = ACQUIRE; call < CALL_COUNT; call++)
        in_child(cancel_pending_call, &call);
}

/* Only selecting a token reveals which one was selected, so this restores it afterwards. */
static fairlock_cancel_token *selected_token(void)
{
    fairlock_cancel_token *selected = fairlock_use_cancel_token(NULL);
    fairlock_use_cancel_token(selected);
    return selected;
}

static void freeing_a_token_deselects_it(void)
{
    token = fairlock_cancel_token_new();
    fairlock_use_cancel_token(token);

    /* Freeing another token does not change the selection. */
    fairlock_cancel_token *other = fairlock_cancel_token_new();
    fairlock_cancel_token_free(other);
    CHECK(selected_token() == token);

    fairlock_cancel_token_free(token);
    CHECK(selected_token() == NULL);
}

static void *wait_lost_until_cancelled(void *lock)
{
    const uint64_t no_limit = 0;
    fairlock_use_cancel_token(token);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_lock_wait_lost(lock, no_limit, NULL));
    return NULL;
}

static void *acquire_until_cancelled(void *unused)
{
    fairlock_lock *none;
    fairlock_use_cancel_token(token);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_acquire(client, KEY("k"), NULL, &none));
    return unused;
}

static void unexpected(void *data, fairlock_status status, fairlock_lock *lock)
{
    (void)data;
    (void)status;
    (void)lock;
    CHECK(!"unexpected callback");
}

static void token_cancels_calls_of_the_threads_that_use_it(void)
{
    fairlock_server *server = start_server();
    fairlock_lock *lock;
    fairlock_lock *none;
    enum { QUEUED = 2 };
    pthread_t watcher;
    pthread_t waiters[QUEUED];

    client = open_client(server);
    token = fairlock_cancel_token_new();

    /* The lease outlasts wait_until_free(), so only a release can free the key in time. */
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = 10 * TIMEOUT_MS;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));

    /* One thread waits for the loss of the lock, and the others queue for its key. */
    pthread_create(&watcher, NULL, wait_lost_until_cancelled, lock);
    for (int i = 0; i < QUEUED; i++)
        pthread_create(&waiters[i], NULL, acquire_until_cancelled, NULL);
    wait_for_queue(client, KEY("k"), QUEUED);

    /* The token cancels all of them. This thread does not use it, and can still query. */
    OK(fairlock_cancel(token));
    pthread_join(watcher, NULL);
    for (int i = 0; i < QUEUED; i++)
        pthread_join(waiters[i], NULL);
    wait_for_queue(client, KEY("k"), 0);

    /* Once this thread selects the cancelled token, its acquires fail too. */
    fairlock_use_cancel_token(token);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_acquire(client, KEY("free"), NULL, &none));
    CHECK_STATUS(FAIRLOCK_CANCELLED,
                 fairlock_acquire_async(client, KEY("free"), NULL, unexpected, NULL));

    /* A release reports the cancellation, but continues in the background. */
    fairlock_lock *reference = fairlock_lock_retain(lock);
    CHECK_STATUS(FAIRLOCK_CANCELLED, fairlock_release(reference));
    CHECK(!fairlock_lock_held(lock));

    fairlock_cancel_token *previous = fairlock_use_cancel_token(NULL);
    CHECK(previous == token);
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
static void *use_library_while_cancelled(void *data)
{
    pid_t *child_on_completion = data;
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
    const uint64_t wait_ms = 1; /* The shortest wait, because 0 means no limit. */
    OK(fairlock_acquire(client, KEY("a"), NULL, &lock));
    OK(fairlock_lock_renew(lock, 0));
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_lock_wait_lost(lock, wait_ms, NULL));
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
    client = open_client(server);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));

    *child_on_completion = child;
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
    CHECK(child > 0); /* The thread returned from every call. */
    CHECK(waitpid(child, &status, 0) == child);
    CHECK(status == 0);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(token_cancels_every_blocking_request),
        TEST(freeing_a_token_deselects_it),
        TEST(token_cancels_calls_of_the_threads_that_use_it),
        TEST(pthread_cancel_is_postponed),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
