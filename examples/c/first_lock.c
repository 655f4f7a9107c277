/* Acquires a lock, prints its fencing token and releases it. */

#include <fairlock.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "error: %s\n", fairlock_last_error());
        exit(EXIT_FAILURE);
    }
}

int main()
{
    fairlock_client *client;
    fairlock_lock *lock;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.wait_ms = 5000;
    check(fairlock_client_open(nullptr, nullptr, &client));
    check(fairlock_acquire(client, "order:42", strlen("order:42"), &options, &lock));
    printf("acquired order:42 with token %" PRIu64 "\n", fairlock_lock_token(lock));
    check(fairlock_release(lock));
    puts("released order:42");
    fairlock_client_close(client);
    return 0;
}
