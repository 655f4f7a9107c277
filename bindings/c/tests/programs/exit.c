/*
 * The library must keep working after a thread's thread-local destructors have run.
 *
 * Each test calls a broad sample of the API twice on one thread: first normally, and then from an
 * atexit handler or a destructor.
 */

#define _XOPEN_SOURCE 700
#include "support.h"

/* These are global, because an atexit handler takes no argument. */
static fairlock_server *server;
static fairlock_client *client;
static fairlock_lock *held;
static fairlock_lock *leadership;
/* Counts the callbacks that have finished. */
static struct event callbacks = EVENT_INIT;

static void on_done(void *data, fairlock_status status)
{
    OK(status);
    event_signal(data);
}

static void on_acquire(void *data, fairlock_status status, fairlock_lock *lock)
{
    OK(status);
    OK(fairlock_release_async(lock, on_done, data));
}

static void on_cancelled(void *data, fairlock_status status, fairlock_lock *lock)
{
    CHECK(status == FAIRLOCK_CANCELLED);
    CHECK(lock == NULL);
    CHECK_STR("operation cancelled", fairlock_last_error());
    OK(fairlock_lock_renew(held, 0));
    event_signal(data);
}

static void on_lost(void *data, fairlock_lost_reason reason)
{
    CHECK_STR("closed", fairlock_lost_reason_string(reason));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_resign(leadership));
    event_signal(data);
}

static void use_locks(void)
{
    fairlock_lock *lock;
    OK(fairlock_try_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STR("k", fairlock_lock_key(lock, NULL));
    CHECK(fairlock_lock_held(lock));
    CHECK(fairlock_lock_remaining_ms(lock) > 0);
    CHECK(fairlock_lock_lease_ms(lock) > 0);

    const uint64_t wait_ms = 1; /* The shortest wait, because 0 means no limit. */
    OK(fairlock_lock_renew(lock, 0));
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_lock_wait_lost(lock, wait_ms, NULL));

    const uint64_t lease_ms = 1000; /* Any valid lease would do. */
    OK(fairlock_renew_token(client, KEY("k"), fairlock_lock_token(lock), lease_ms));
    uint64_t token = fairlock_lock_detach(lock);
    OK(fairlock_release_token(client, KEY("k"), token));

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    OK(fairlock_release(lock));
}

static void use_callbacks(void)
{
    int before = event_count(&callbacks);

    /* This request queues behind `held`, so the cancellation always wins. */
    fairlock_cancel_token *cancel =
        acquire_cancellable(client, KEY("held"), on_cancelled, &callbacks);
    OK(fairlock_cancel(cancel));
    fairlock_cancel_token_free(cancel);

    OK(fairlock_try_acquire_async(client, KEY("k"), NULL, on_acquire, &callbacks));
    OK(fairlock_lock_renew_async(held, 0, on_done, &callbacks));

    /* One callback each for the cancellation, the release and the renewal. */
    event_wait(&callbacks, before + 3);
}

static void use_queries(void)
{
    const uint32_t limit = 10; /* More than any of these listings has entries. */
    fairlock_result *result;
    size_t length;

    OK(fairlock_waiters(client, KEY("k"), limit, &result));
    CHECK(fairlock_result_waiter(result, 0) == NULL);
    CHECK(fairlock_result_count(result) == 0);
    fairlock_result_free(result);

    OK(fairlock_locks(client, NULL, 0, NULL, 0, limit, &result));
    CHECK(fairlock_result_lock(result, 0) != NULL);
    CHECK(fairlock_result_next(result, &length) == NULL);
    fairlock_result_free(result);

    OK(fairlock_client_status(client, &result));
    CHECK(fairlock_result_node(result)->held == 1); /* Only the key "held" is locked. */
    fairlock_result_free(result);
}

static void use_new_server(void)
{
    char address[FAIRLOCK_ADDRESS_SIZE];
    fairlock_server *new_server;
    OK(fairlock_server_reserve_address(address, sizeof address));
    OK(fairlock_server_start(address, NULL, &new_server));

    fairlock_client *new_client = open_client(new_server);
    OK(fairlock_client_wait_connected(new_client));
    fairlock_client_close(new_client);
    OK(fairlock_server_kill(new_server));
}

static void use_secret_file(void)
{
    const char *secret = "sesame";
    char path[] = "/tmp/fairlock-secret-XXXXXX";
    int file = mkstemp(path);
    CHECK(file >= 0);
    CHECK(write(file, secret, strlen(secret)) == (ssize_t)strlen(secret));
    CHECK(close(file) == 0);

    fairlock_client *new_client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    options.connect_timeout_ms = TIMEOUT_MS;
    options.secret_file = path;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &new_client));
    OK(fairlock_client_wait_connected(new_client));
    fairlock_client_close(new_client);
    CHECK(unlink(path) == 0);
}

static void use_api(void)
{
    CHECK_STR(FAIRLOCK_VERSION, fairlock_version());
    CHECK_STR("FAIRLOCK_OK", fairlock_status_string(FAIRLOCK_OK));
    use_locks();
    use_callbacks();
    use_queries();
    use_new_server();
    use_secret_file();
}

/* Fails a call, which leaves a last error that check_last_error_is_intact() recognizes. */
static void set_last_error(void)
{
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_renew(NULL, 0));
}

static void check_last_error_is_intact(void)
{
    CHECK(strstr(fairlock_last_error(), "NULL") != NULL);
}

/* Thread-locals are initialized lazily, and only initialized ones are destroyed. */
static void use_before_exit(void)
{
    server = start_server();
    client = open_client(server);
    OK(fairlock_acquire(client, KEY("held"), NULL, &held));

    use_api();
    set_last_error();
}

/* Runs after the thread-local destructors of the thread that called use_before_exit(). */
static void use_during_exit(void)
{
    check_last_error_is_intact();
    use_api();
    set_last_error();

    int before = event_count(&callbacks);
    fairlock_client *observer = open_client(server);

    /* Closing the client ends its leadership, and on_lost() resigns. */
    OK(fairlock_campaign(client, KEY("leader"), KEY("me"), NULL, &leadership));
    OK(fairlock_lock_on_lost(leadership, on_lost, &callbacks));
    fairlock_client_close(client);

    /* Close returns no status, but a failure would have replaced the last error. */
    check_last_error_is_intact();

    event_wait(&callbacks, before + 1);
    CHECK(is_free(observer, KEY("leader")));

    /* A plain lock outlives its client. */
    OK(fairlock_release(held));
    CHECK(is_free(observer, KEY("held")));

    fairlock_client_close(observer);
    OK(fairlock_server_stop(server));

    /* No client is open, so this restarts the background thread. */
    use_new_server();
}

static void exit_with_handler(void *unused)
{
    (void)unused;
    use_before_exit();
    CHECK(atexit(use_during_exit) == 0);
    exit(0);
}

static void api_works_in_an_atexit_handler(void)
{
    in_child(exit_with_handler, NULL);
}

static void destroy_key(void *finished)
{
    use_during_exit();
    event_signal(finished);
}

static void *return_with_destructor(void *finished)
{
    use_before_exit();

    /* Created last, so that it is destroyed after the library's own keys. */
    pthread_key_t key;
    CHECK(pthread_key_create(&key, destroy_key) == 0);
    CHECK(pthread_setspecific(key, finished) == 0);
    return NULL;
}

static void api_works_in_a_thread_destructor(void)
{
    struct event finished = EVENT_INIT;
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, return_with_destructor, &finished) == 0);
    pthread_join(thread, NULL);
    CHECK(event_count(&finished) == 1);
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(api_works_in_an_atexit_handler),
        TEST(api_works_in_a_thread_destructor),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
