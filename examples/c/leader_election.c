/*
 * One candidate in an election. Run it with different names in two terminals, and stop the leader
 * with Ctrl+C: the other candidate takes over.
 *
 * The client renews the lease in the background, so a leader can stay for longer than one lease.
 * A leader that loses the lock stops working. Its writes still need fencing (docs/fencing.md).
 */

#define _POSIX_C_SOURCE 200809L
#include <fairlock.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>

static sigset_t stop_signals;

static void *cancel_on_signal(void *token)
{
    int number;
    sigwait(&stop_signals, &number);
    fairlock_cancel(token);
    return nullptr;
}

static void lead(const char *name, fairlock_lock *lock)
{
    printf("%s is the leader\n", name);
    /* The wait times out for as long as the lock is held and the token is not cancelled. */
    while (fairlock_lock_wait_lost(lock, 1000, nullptr) == FAIRLOCK_WAIT_TIMEOUT) {
        /* Do one step of the leader's work here. Break if the fence rejects the token. */
    }
    printf("%s steps down\n", name);
    /* With a cancelled token, the call would not wait for the server. */
    fairlock_cancel_token *token = fairlock_use_cancel_token(nullptr);
    fairlock_resign(lock); /* Frees the handle even if the lock was lost. */
    fairlock_use_cancel_token(token);
}

int main(int argc, char **argv)
{
    if (argc != 2) {
        fprintf(stderr, "usage: leader_election NAME\n");
        return 1;
    }
    const char *name = argv[1];
    setvbuf(stdout, nullptr, _IOLBF, 0);

    /* By default these kill the process, which leaves no leader until the lease expires. */
    sigemptyset(&stop_signals);
    sigaddset(&stop_signals, SIGINT);
    sigaddset(&stop_signals, SIGTERM);
    pthread_sigmask(SIG_BLOCK, &stop_signals, nullptr);
    fairlock_cancel_token *token = fairlock_cancel_token_new();
    fairlock_use_cancel_token(token);
    pthread_t thread;
    if (pthread_create(&thread, nullptr, cancel_on_signal, token) != 0)
        return 1;

    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    /* If the leader crashes, the next candidate takes over when the lease expires. */
    options.lease_ms = 10000;
    fairlock_client *client;
    fairlock_status status = fairlock_client_open(nullptr, nullptr, &client);
    if (status == FAIRLOCK_OK)
        printf("%s is a candidate\n", name);
    while (status == FAIRLOCK_OK) {
        fairlock_lock *lock;
        status = fairlock_campaign(client, "leader", FAIRLOCK_NUL_TERMINATED, name,
                                   FAIRLOCK_NUL_TERMINATED, &options, &lock);
        if (status == FAIRLOCK_OK)
            lead(name, lock);
    }
    if (status != FAIRLOCK_CANCELLED)
        fprintf(stderr, "error: %s\n", fairlock_last_error());
    fairlock_client_close(client);
    return status != FAIRLOCK_CANCELLED;
}
