/* How a lost lock is reported: fairlock_lock_wait_lost() and the loss callback. */

#define _XOPEN_SOURCE 700
#include "support.h"

/* Waits without a limit for another thread to release the lock, and frees one reference to it. */
static void *wait_until_released(void *lock)
{
    fairlock_lost_reason reason;
    OK(fairlock_lock_wait_lost(lock, 0, &reason));
    CHECK(reason == FAIRLOCK_LOST_RELEASED);
    CHECK(!fairlock_lock_held(lock));
    fairlock_lock_free(lock);
    return NULL;
}

static void wait_lost_reports_timeout_release_and_expiry(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lost_reason reason = FAIRLOCK_LOST_TAKEN; /* A timeout must reset it. */
    fairlock_lock *lock;
    pthread_t thread;

    /* While the lock is held, a limited wait times out, and the thread keeps waiting. */
    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    fairlock_lock *reference = fairlock_lock_retain(lock);
    pthread_create(&thread, NULL, wait_until_released, reference);
    const uint64_t short_wait_ms = 20;
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_lock_wait_lost(lock, short_wait_ms, &reason));
    CHECK(reason == FAIRLOCK_LOST_NONE);

    /* The release ends the thread's wait. */
    OK(fairlock_release(lock));
    pthread_join(thread, NULL);

    /* An explicit lease is not renewed, so its expiry ends a wait. */
    options.lease_ms = SHORT_LEASE_MS;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_lock_wait_lost(lock, TIMEOUT_MS, &reason));
    CHECK(reason == FAIRLOCK_LOST_EXPIRED);
    fairlock_lock_free(lock);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* The calls of a loss callback: their number, and the reason of the latest. */
struct loss {
    struct event event;
    fairlock_lost_reason reason;
};

#define LOSS_INIT {EVENT_INIT, FAIRLOCK_LOST_NONE}

static void record_loss(void *data, fairlock_lost_reason reason)
{
    struct loss *loss = data;
    loss->reason = reason;
    event_signal(&loss->event);
}

static void on_lost_runs_once(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct loss taken = LOSS_INIT;
    struct loss expired = LOSS_INIT;
    struct loss late = LOSS_INIT;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;

    /* An explicit lease is not renewed, so its expiry runs the callback. */
    options.lease_ms = SHORT_LEASE_MS;
    options.on_lost = record_loss;
    options.on_lost_data = &expired;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    event_wait(&expired.event, 1);
    CHECK(expired.reason == FAIRLOCK_LOST_EXPIRED);
    CHECK(!fairlock_lock_held(lock));
    CHECK(fairlock_lock_remaining_ms(lock) == 0);

    /* A callback that is registered after the loss also runs. */
    OK(fairlock_lock_on_lost(lock, record_loss, &late));
    event_wait(&late.event, 1);
    CHECK(late.reason == FAIRLOCK_LOST_EXPIRED);

    /* Calls that fail because of the loss run neither callback again. */
    const uint64_t same_lease = 0;
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_renew(lock, same_lease));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK(fairlock_last_lost_reason() == FAIRLOCK_LOST_EXPIRED);
    CHECK(event_count(&expired.event) == 1);
    CHECK(event_count(&late.event) == 1);

    /* A release by token is reported at once. No renewal is due before the test times out. */
    options.lease_ms = 10 * TIMEOUT_MS;
    options.keep_alive = 1;
    options.on_lost_data = &taken;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_release_token(client, KEY("k"), fairlock_lock_token(lock)));
    event_wait(&taken.event, 1);
    CHECK(taken.reason == FAIRLOCK_LOST_TAKEN);
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK(fairlock_last_lost_reason() == FAIRLOCK_LOST_TAKEN);

    fairlock_client_close(client);
    CHECK(event_count(&taken.event) == 1);
    OK(fairlock_server_stop(server));
}

static void on_lost_is_replaceable(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct loss first = LOSS_INIT;
    struct loss second = LOSS_INIT;
    struct loss never = LOSS_INIT;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_lock *released;
    fairlock_lock *cleared;

    /* Long enough for a busy machine to replace the callbacks first. */
    options.lease_ms = 3000;
    options.on_lost = record_loss;

    /* The first lock has its callback replaced. */
    options.on_lost_data = &first;
    OK(fairlock_acquire(client, KEY("a"), &options, &lock));
    OK(fairlock_lock_on_lost(lock, record_loss, &second));

    /* The second is released before it expires. */
    options.on_lost_data = &never;
    OK(fairlock_acquire(client, KEY("b"), &options, &released));
    OK(fairlock_release(released));

    /* The third has its callback removed. */
    OK(fairlock_acquire(client, KEY("c"), &options, &cleared));
    OK(fairlock_lock_on_lost(cleared, NULL, NULL));

    /* The first and the third expire. */
    event_wait(&second.event, 1);
    OK(fairlock_lock_wait_lost(cleared, TIMEOUT_MS, NULL));

    CHECK(event_count(&first.event) == 0);
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(cleared));

    /* Only the replacement has run. */
    fairlock_client_close(client);
    CHECK(event_count(&first.event) == 0);
    CHECK(event_count(&second.event) == 1);
    CHECK(event_count(&never.event) == 0);
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(wait_lost_reports_timeout_release_and_expiry),
        TEST(on_lost_runs_once),
        TEST(on_lost_is_replaceable),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
