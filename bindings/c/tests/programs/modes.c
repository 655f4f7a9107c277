/* The kinds of grant besides a plain lock: permits, sets of keys, and leaderships. */

#define _XOPEN_SOURCE 700
#include "support.h"

static void permits_of_a_set_count_against_the_limit(void)
{
    /* The limit has room for two grants of this weight, but not for three. */
    enum { LIMIT = 5, WEIGHT = 2 };

    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    /* The set is "a" and "b", because its length cuts "bx" to one byte. */
    const char *const keys[] = {"bx", "a"};
    const size_t lengths[] = {1, FAIRLOCK_NUL_TERMINATED};
    const size_t key_count = sizeof keys / sizeof *keys;
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *set;
    fairlock_lock *permit;
    fairlock_lock *none;

    /* A set needs a key. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_acquire_all(client, keys, NULL, 0, NULL, &none));

    /* These values would be valid if they were truncated to 32 bits. */
    const uint64_t overflow = (uint64_t)1 << 32;
    options.limit = overflow + LIMIT;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("b"), &options, &none));
    options.limit = LIMIT;
    options.weight = overflow + WEIGHT;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("b"), &options, &none));

    /* The set and a single permit leave no room on "b" for a second set. */
    options.weight = WEIGHT;
    OK(fairlock_acquire_all(client, keys, lengths, key_count, &options, &set));
    CHECK(!is_free(client, KEY("a")));
    OK(fairlock_acquire(client, KEY("b"), &options, &permit));
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK,
                 fairlock_try_acquire_all(client, keys, lengths, key_count, &options, &none));

    /* An exclusive request conflicts with permits. */
    CHECK_STATUS(FAIRLOCK_REFUSED, fairlock_acquire(client, KEY("b"), NULL, &none));
    CHECK_STR("conflict", fairlock_last_code());

    /* A listing of one row has the older holder of "b", which is the set, but counts both. */
    fairlock_result *result;
    OK(fairlock_holders(client, KEY("b"), 1, &result));
    CHECK(fairlock_result_count(result) == 2);
    CHECK(fairlock_result_lock(result, 1) == NULL);
    const fairlock_held_lock *first = fairlock_result_lock(result, 0);
    CHECK(first->token == fairlock_lock_token_for(set, KEY("b")));
    CHECK(first->mode == FAIRLOCK_PERMIT);
    CHECK(first->limit == LIMIT);
    CHECK(first->holders == 2);
    CHECK(first->weight == WEIGHT);
    CHECK(first->held_weight == 2 * WEIGHT);
    fairlock_result_free(result);

    OK(fairlock_release(set));
    OK(fairlock_release(permit));
    CHECK(is_free(client, KEY("a")));
    CHECK(is_free(client, KEY("b")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

#define LEADER_VALUE "10.0.0.5"

static void on_leader(void *data, fairlock_status status, const fairlock_leader *leader)
{
    OK(status);
    CHECK_STR(LEADER_VALUE, leader->value);
    event_signal(data);
}

static void observer_sees_campaign_and_resignation(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct event elected = EVENT_INIT;

    /* A known token of 0 stands for no leader, so this waits for the first one. */
    OK(fairlock_observe_async(client, KEY("e"), 0, on_leader, &elected));

    /* A campaign cannot be shared. */
    fairlock_lock *lock;
    fairlock_options shared = FAIRLOCK_OPTIONS_INIT;
    shared.shared = 1;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_campaign(client, KEY("e"), KEY("v"), &shared, &lock));

    /* A successful campaign notifies the observer. */
    OK(fairlock_campaign(client, KEY("e"), KEY(LEADER_VALUE), NULL, &lock));
    event_wait(&elected, 1);

    /* A query finds the same leader. */
    fairlock_result *first;
    fairlock_result *second;
    OK(fairlock_get_leader(client, KEY("e"), &first));
    const fairlock_leader *leader = fairlock_result_leader(first);
    CHECK(leader->token == fairlock_lock_token(lock));
    CHECK(leader->value_length == strlen(LEADER_VALUE));

    /* After the resignation, an observer that knows this leader sees that there is none. */
    OK(fairlock_resign(lock));
    OK(fairlock_observe(client, KEY("e"), leader->token, &second));
    CHECK(fairlock_result_leader(second) == NULL);

    fairlock_result_free(first);
    fairlock_result_free(second);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(permits_of_a_set_count_against_the_limit),
        TEST(observer_sees_campaign_and_resignation),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
