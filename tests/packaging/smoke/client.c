/* Smoke test of the C library against the server in FAIRLOCK_SERVERS. */
#include <fairlock.h>
#include <stdio.h>
#include <string.h>

#define KEY "smoke"

#define CHECK(condition)                                                                           \
    do {                                                                                           \
        if (!(condition)) {                                                                        \
            fprintf(stderr, "%s: %s\n", #condition, fairlock_last_error());                        \
            return 1;                                                                              \
        }                                                                                          \
    } while (0)

int main(void)
{
    fairlock_client *client;
    fairlock_lock *first, *second;
    fairlock_options brief = FAIRLOCK_OPTIONS_INIT;
    brief.wait_ms = 100;

    CHECK(fairlock_client_open(NULL, NULL, &client) == FAIRLOCK_OK);

    CHECK(fairlock_acquire(client, KEY, strlen(KEY), NULL, &first) == FAIRLOCK_OK);
    uint64_t token = fairlock_lock_token(first);
    CHECK(fairlock_acquire(client, KEY, strlen(KEY), &brief, &second) == FAIRLOCK_WAIT_TIMEOUT);
    CHECK(fairlock_release(first) == FAIRLOCK_OK);

    CHECK(fairlock_acquire(client, KEY, strlen(KEY), NULL, &second) == FAIRLOCK_OK);
    CHECK(fairlock_lock_token(second) > token);
    CHECK(fairlock_release(second) == FAIRLOCK_OK);

    fairlock_client_close(client);
    puts("ok");
    return 0;
}
