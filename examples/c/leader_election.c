/*
 * Elects a leader. The other candidates wait, and take over in the order of their campaigns.
 *
 * The client renews the lease in the background, so a leader can stay for longer than one lease.
 * A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
 */

#include <fairlock.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static volatile sig_atomic_t stopping;

static void request_stop(int number)
{
    (void)number;
    stopping = 1;
}

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "error: %s\n", fairlock_last_error());
        exit(EXIT_FAILURE);
    }
}

static fairlock_lock *campaign(fairlock_client *client, const char *name)
{
    fairlock_lock *lock;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    /* If the leader crashes, the next candidate takes over when the lease expires. */
    options.lease_ms = 10000;
    check(fairlock_campaign(client, "leader", strlen("leader"), name, strlen(name), &options,
                            &lock));
    return lock;
}

static void lead(const char *name, fairlock_lock *lock, int steps)
{
    printf("%s is the leader\n", name);
    for (int i = 0; i < steps && !stopping; i++) {
        /* Do one step of the leader's work here. Then pause, unless the leadership has ended. */
        if (fairlock_lock_wait_lost(lock, 50, NULL) != FAIRLOCK_WAIT_TIMEOUT)
            break;
    }
    printf("%s %s\n", name, fairlock_lock_held(lock) ? "steps down" : "lost the lock");
    fairlock_resign(lock); /* Frees the handle even if the lock was lost. */
}

static void *run_beta(void *client)
{
    lead("beta", campaign(client, "beta"), 1);
    return NULL;
}

int main(void)
{
    fairlock_client *alpha, *beta;
    check(fairlock_client_open(NULL, NULL, &alpha));
    check(fairlock_client_open(NULL, NULL, &beta));

    /* Let alpha win, so that the output is deterministic. */
    fairlock_lock *lock = campaign(alpha, "alpha");
    /* By default these kill the process, which leaves no leader until the lease expires. */
    signal(SIGINT, request_stop);
    signal(SIGTERM, request_stop);
    pthread_t thread;
    if (pthread_create(&thread, NULL, run_beta, beta) != 0)
        return EXIT_FAILURE;
    lead("alpha", lock, 25);
    pthread_join(thread, NULL);

    fairlock_client_close(alpha);
    fairlock_client_close(beta);
    return 0;
}
