/* Prints blocking acquire/release pairs per second. See bench.sh. */

#define _POSIX_C_SOURCE 200809L

#include <fairlock.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "%s\n", fairlock_last_error());
        exit(1);
    }
}

int main(int argc, char **argv)
{
    if (argc != 3) {
        fprintf(stderr, "usage: bench ADDRESS SECONDS\n");
        return 2;
    }
    fairlock_client *client;
    check(fairlock_client_open(argv[1], NULL, &client));
    check(fairlock_client_wait_connected(client));
    double seconds = atof(argv[2]), start = now(), pairs = 0;
    while (now() - start < seconds) {
        fairlock_lock *lock;
        check(fairlock_acquire(client, "bench", 5, NULL, &lock));
        check(fairlock_release(lock));
        pairs += 1;
    }
    printf("%.0f\n", pairs / (now() - start));
    fairlock_client_close(client);
    return 0;
}
