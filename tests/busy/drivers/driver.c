/* The C driver. See ../test_busy.py for the workloads. */
#define _POSIX_C_SOURCE 200809L
#include <fairlock.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

enum {
    THREADS = 100,
    PAIRS = 30000,
    /* Lets all threads start before any of them spins. */
    START_DELAY_SECONDS = 1,
    PAIR_LEASE_MS = 3600 * 1000
};

/* Posted once for each completed pair. */
static sem_t released;

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "%s\n", fairlock_last_error());
        _exit(1);
    }
}

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void *spin_until(void *end)
{
    sleep(START_DELAY_SECONDS);
    while (now() < *(double *)end) {
    }
    return NULL;
}

static void spin(int seconds)
{
    double end = now() + START_DELAY_SECONDS + seconds;
    pthread_t threads[THREADS];
    for (int i = 0; i < THREADS; i++) {
        int error = pthread_create(&threads[i], NULL, spin_until, &end);
        if (error != 0)
            abort();
    }

    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);
}

static void on_release(void *data, fairlock_status status)
{
    check(status);
    sem_post(data);
}

static void on_acquire(void *data, fairlock_status status, fairlock_lock *lock)
{
    check(status);
    check(fairlock_release_async(lock, on_release, data));
}

static void burst(fairlock_client *client)
{
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = PAIR_LEASE_MS;
    sem_init(&released, 0, 0);

    /* Keys are binary, so the bytes of the counter make a distinct one. */
    for (int key = 0; key < PAIRS; key++)
        check(fairlock_acquire_async(client, &key, sizeof key, &options, on_acquire, &released));

    for (int i = 0; i < PAIRS; i++)
        sem_wait(&released);
}

int main(int argc, char **argv)
{
    const char *workload = argv[argc - 2];
    int lease_seconds = atoi(argv[argc - 1]);

    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = 1000 * lease_seconds;
    options.keep_alive = 1;

    fairlock_client *client;
    fairlock_lock *lock;
    check(fairlock_client_open(NULL, NULL, &client));
    check(fairlock_acquire(client, "held", FAIRLOCK_NUL_TERMINATED, &options, &lock));

    if (strcmp(workload, "spin") == 0)
        spin(lease_seconds);
    else
        burst(client);

    /* Fails if the lock was lost. */
    check(fairlock_release(lock));
    fairlock_client_close(client);
    return 0;
}
