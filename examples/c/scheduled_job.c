/*
 * Runs a scheduled job once, although three workers start it.
 *
 * The lock keeps the workers from running at the same time, and a completion record makes the
 * later ones skip the job. If a worker crashes before it writes the record, the next one runs it.
 */

#include <fairlock.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { WORKERS = 3 };

/* The completion record. A real job would store it in a database. */
static int runs;

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "error: %s\n", fairlock_last_error());
        exit(EXIT_FAILURE);
    }
}

static void *worker(void *unused)
{
    const char *key = "nightly-report";
    fairlock_client *client;
    fairlock_lock *lock;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = 10000;
    options.keep_alive = 1;

    check(fairlock_client_open(nullptr, nullptr, &client));
    check(fairlock_acquire(client, key, strlen(key), &options, &lock));
    if (runs == 0) {
        puts("running the report");
        runs += 1;
    } else {
        puts("report already done, skipping");
    }
    check(fairlock_release(lock));
    fairlock_client_close(client);
    return unused;
}

int main()
{
    pthread_t workers[WORKERS];
    for (int i = 0; i < WORKERS; i++) {
        if (pthread_create(&workers[i], nullptr, worker, nullptr) != 0)
            return EXIT_FAILURE;
    }
    for (int i = 0; i < WORKERS; i++)
        pthread_join(workers[i], nullptr);
    printf("runs: %d\n", runs);
    return 0;
}
