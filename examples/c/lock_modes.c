/* Takes shared locks, permits of a semaphore and a lock set (docs/lock-modes.md). */

#include <fairlock.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

static void check(fairlock_status status)
{
    if (status != FAIRLOCK_OK) {
        fprintf(stderr, "error: %s\n", fairlock_last_error());
        exit(EXIT_FAILURE);
    }
}

/* Acquires `key` twice, and returns whether a third request is then admitted. */
static const char *admits_third(fairlock_client *client, const char *key,
                                const fairlock_options *first_two, const fairlock_options *third)
{
    fairlock_lock *locks[3];
    for (int i = 0; i < 2; i++)
        check(fairlock_acquire(client, key, FAIRLOCK_NUL_TERMINATED, first_two, &locks[i]));
    fairlock_status status =
        fairlock_try_acquire(client, key, FAIRLOCK_NUL_TERMINATED, third, &locks[2]);
    if (status != FAIRLOCK_WOULD_BLOCK)
        check(status);
    for (int i = 0; i < 3; i++)
        check(fairlock_release(locks[i]));
    return status == FAIRLOCK_OK ? "yes" : "no";
}

int main()
{
    fairlock_client *client;
    check(fairlock_client_open(nullptr, nullptr, &client));

    fairlock_options reader = FAIRLOCK_OPTIONS_INIT;
    reader.shared = 1;
    printf("two readers, writer admitted: %s\n",
           admits_third(client, "document", &reader, nullptr));

    fairlock_options permit = FAIRLOCK_OPTIONS_INIT;
    permit.limit = 2;
    printf("two permits, third admitted: %s\n", admits_third(client, "gpu", &permit, &permit));

    fairlock_lock *heavy;
    fairlock_result *state;
    permit.limit = 8;
    permit.weight = 6;
    check(fairlock_acquire(client, "memory", FAIRLOCK_NUL_TERMINATED, &permit, &heavy));
    check(fairlock_inspect(client, "memory", FAIRLOCK_NUL_TERMINATED, &state));
    printf("permits in use: %" PRIu64 "\n", fairlock_result_lock(state, 0)->held_weight);
    fairlock_result_free(state);
    check(fairlock_release(heavy));

    const char *const keys[] = {"account:3", "account:7"};
    fairlock_lock *set;
    check(fairlock_acquire_all(client, keys, nullptr, 2, nullptr, &set));
    for (int i = 0; i < 2; i++) {
        uint64_t token = fairlock_lock_token_for(set, keys[i], FAIRLOCK_NUL_TERMINATED);
        printf("locked %s with token %" PRIu64 "\n", keys[i], token);
    }
    check(fairlock_release(set));
    fairlock_client_close(client);
    return 0;
}
