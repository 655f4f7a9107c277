/*
 * Protects a read-modify-write with fencing tokens (docs/fencing.md).
 *
 * A slow writer reads a counter and stalls until its lease expires. A fast writer acquires the
 * lock and reads the same value. Then both write, the slow one first. The counter must reject that
 * write, or an increment is lost.
 */

#include <fairlock.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* The resource stores the highest token with its data. The mutex makes each access atomic. */
static struct {
    pthread_mutex_t mutex;
    uint64_t token;
    int value;
} counter = {PTHREAD_MUTEX_INITIALIZER, 0, 0};

/* Records the token, or returns false if it is stale. The caller holds the mutex. */
static bool record_token(uint64_t token)
{
    if (token < counter.token)
        return false;
    counter.token = token;
    return true;
}

static int counter_read(uint64_t token)
{
    pthread_mutex_lock(&counter.mutex);
    /* Step 1: record the token, then read. Earlier holders can no longer write. */
    record_token(token);
    int value = counter.value;
    pthread_mutex_unlock(&counter.mutex);
    return value;
}

static bool counter_write(uint64_t token, int value)
{
    pthread_mutex_lock(&counter.mutex);
    /* Step 2: check the token and write, atomically. */
    bool accepted = record_token(token);
    if (accepted)
        counter.value = value;
    pthread_mutex_unlock(&counter.mutex);
    return accepted;
}

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "error: %s\n", fairlock_last_error());
        exit(EXIT_FAILURE);
    }
}

static fairlock_lock *acquire(fairlock_client *client, uint64_t lease_ms)
{
    fairlock_lock *lock;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = lease_ms;
    check(fairlock_acquire(client, "counter", strlen("counter"), &options, &lock));
    return lock;
}

int main()
{
    fairlock_client *client;
    check(fairlock_client_open(nullptr, nullptr, &client));

    fairlock_lock *slow = acquire(client, 500);
    uint64_t slow_token = fairlock_lock_token(slow);
    int slow_value = counter_read(slow_token);
    printf("slow writer read %d with token %" PRIu64 "\n", slow_value, slow_token);

    /* Granted when the slow writer's lease expires. */
    fairlock_lock *fast = acquire(client, 30000);
    uint64_t fast_token = fairlock_lock_token(fast);
    int fast_value = counter_read(fast_token);
    printf("fast writer read %d with token %" PRIu64 "\n", fast_value, fast_token);

    bool slow_ok = counter_write(slow_token, slow_value + 1);
    printf("slow write %s\n", slow_ok ? "accepted" : "rejected");
    bool fast_ok = counter_write(fast_token, fast_value + 1);
    printf("fast write %s\n", fast_ok ? "accepted" : "rejected");

    printf("accepted increments: %d, counter: %d\n", slow_ok + fast_ok, counter_read(fast_token));
    fairlock_release(slow); /* Frees the handle and returns FAIRLOCK_LOCK_LOST. */
    check(fairlock_release(fast));
    fairlock_client_close(client);
    return 0;
}
