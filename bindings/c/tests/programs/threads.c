/* Sharing clients and locks between threads. */

#define _XOPEN_SOURCE 700
#include "support.h"

/* The counts in this file are arbitrary. They only need to make the threads overlap. */
enum { THREADS = 8, ROUNDS = 50, ROUNDS_PER_SLEEP = 8 };

struct shared {
    fairlock_client *client;
    long counter; /* Protected only by the distributed lock. */
};

static void *increment(void *data)
{
    struct shared *shared = data;
    for (int i = 0; i < ROUNDS; i++) {
        fairlock_lock *lock;
        OK(fairlock_acquire(shared->client, KEY("counter"), NULL, &lock));
        long seen = shared->counter;
        /* Widen the window in which a second holder would lose an update. */
        if (i % ROUNDS_PER_SLEEP == 0)
            sleep_ms(1);
        shared->counter = seen + 1;
        OK(fairlock_release(lock));
    }
    return NULL;
}

static void threads_lose_no_update_under_lock(void)
{
    fairlock_server *server = start_server();
    struct shared shared = {open_client(server), 0};
    pthread_t threads[THREADS];

    for (int i = 0; i < THREADS; i++)
        pthread_create(&threads[i], NULL, increment, &shared);
    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
    CHECK(shared.counter == THREADS * ROUNDS);
    CHECK(is_free(shared.client, KEY("counter")));

    fairlock_client_close(shared.client);
    OK(fairlock_server_stop(server));
}

/* A client, and the variable that receives its lock. */
struct lock_slot {
    fairlock_client *client;
    fairlock_lock *held;
};

static void *release_once_awaited(void *data)
{
    struct lock_slot *slot = data;
    wait_for_queue(slot->client, KEY("k"), 1);
    OK(fairlock_release(slot->held));
    return NULL;
}

/* A thread that is blocked in an acquire must not keep another one from using the same client. */
static void other_thread_releases_while_acquire_blocks(void)
{
    fairlock_server *server = start_server();
    struct lock_slot slot = {open_client(server), NULL};
    pthread_t thread;

    OK(fairlock_acquire(slot.client, KEY("k"), NULL, &slot.held));
    pthread_create(&thread, NULL, release_once_awaited, &slot);

    /* This blocks until the other thread has seen the request and released the first lock. */
    fairlock_lock *next;
    OK(fairlock_acquire(slot.client, KEY("k"), NULL, &next));
    pthread_join(thread, NULL);
    OK(fairlock_release(next));

    fairlock_client_close(slot.client);
    OK(fairlock_server_stop(server));
}

static void *acquire_into_slot(void *data)
{
    struct lock_slot *slot = data;
    OK(fairlock_acquire(slot->client, KEY("k"), NULL, &slot->held));
    return NULL;
}

/* Two threads share an output variable. The waiter must not clear it while the holder needs it. */
static void waiter_keeps_output_until_it_returns(void)
{
    fairlock_server *server = start_server();
    struct lock_slot slot = {open_client(server), NULL};
    pthread_t thread;

    /* This thread holds the lock, and the other one waits for it. */
    acquire_into_slot(&slot);
    pthread_create(&thread, NULL, acquire_into_slot, &slot);
    wait_for_queue(slot.client, KEY("k"), 1);
    CHECK(slot.held != NULL);

    /* The release lets the waiter store its own lock, which the second release frees. */
    OK(fairlock_release(slot.held));
    pthread_join(thread, NULL);
    OK(fairlock_release(slot.held));
    CHECK(is_free(slot.client, KEY("k")));

    fairlock_client_close(slot.client);
    OK(fairlock_server_stop(server));
}

static void *read_lock(void *lock)
{
    enum { READS = 200, READS_PER_RENEWAL = 50 };
    const uint64_t same_lease = 0;

    for (int i = 0; i < READS; i++) {
        CHECK_STR("shared", fairlock_lock_key(lock, NULL));
        CHECK(fairlock_lock_token(lock) != 0);
        CHECK(fairlock_lock_held(lock));
        CHECK(fairlock_lock_remaining_ms(lock) > 0);
        if (i % READS_PER_RENEWAL == 0)
            OK(fairlock_lock_renew(lock, same_lease));
    }
    return NULL;
}

static void threads_read_and_renew_one_handle(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    enum { READERS = 4 };
    pthread_t threads[READERS];

    OK(fairlock_acquire(client, KEY("shared"), NULL, &lock));
    for (int i = 0; i < READERS; i++)
        pthread_create(&threads[i], NULL, read_lock, lock);
    for (int i = 0; i < READERS; i++)
        pthread_join(threads[i], NULL);
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void *open_and_close(void *server)
{
    enum { CLIENTS = 10 };
    for (int i = 0; i < CLIENTS; i++) {
        fairlock_client *client = open_client(server);
        fairlock_lock *lock;
        OK(fairlock_acquire(client, KEY("short"), NULL, &lock));

        /* Release before the close in even rounds, and after it in odd rounds. */
        if (i % 2 == 0)
            OK(fairlock_release(lock));
        fairlock_client_close(client);
        if (i % 2 != 0)
            OK(fairlock_release(lock));
    }
    return NULL;
}

/* The library's threads stop with its last client or lock, which races with opening the next. */
static void clients_work_while_others_open_and_close(void)
{
    fairlock_server *server = start_server();
    enum { OPENERS = 4 };
    pthread_t threads[OPENERS];

    for (int i = 0; i < OPENERS; i++)
        pthread_create(&threads[i], NULL, open_and_close, server);
    for (int i = 0; i < OPENERS; i++)
        pthread_join(threads[i], NULL);

    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(threads_lose_no_update_under_lock),
        TEST(other_thread_releases_while_acquire_blocks),
        TEST(waiter_keeps_output_until_it_returns),
        TEST(threads_read_and_renew_one_handle),
        TEST(clients_work_while_others_open_and_close),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
