/* Queries about locks, waiters and the node. */

#define _XOPEN_SOURCE 700
#include "support.h"

static void value_is_published(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_result *result;
    const char value[] = "a\0b";
    const size_t value_length = sizeof value - 1;

    /* A length needs a value, and a value needs a length. */
    options.value_length = value_length;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &lock));
    options.value = value;
    options.value_length = 0;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &lock));

    options.value_length = value_length;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));

    /* The published value keeps its embedded NUL. */
    OK(fairlock_inspect(client, KEY("k"), &result));
    const fairlock_held_lock *held = fairlock_result_lock(result, 0);
    CHECK(held->value_length == value_length);
    CHECK(memcmp(held->value, value, sizeof value) == 0); /* Includes a terminator. */
    fairlock_result_free(result);
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/*
 * The checks below expect a client that is named "operator". It holds the keys "page:0" to
 * "page:4", and has one waiter for the first. The keys fill two pages and part of a third.
 */
enum { LOCKS = 5, PAGE = 2 };

static void *wait_for_lock(void *client)
{
    fairlock_lock *lock;
    OK(fairlock_acquire(client, KEY("page:0"), NULL, &lock));
    OK(fairlock_release(lock));
    return NULL;
}

static void check_inspect(fairlock_client *client, uint64_t token)
{
    fairlock_result *result;
    OK(fairlock_inspect(client, KEY("page:0"), &result));

    const fairlock_held_lock *held = fairlock_result_lock(result, 0);
    CHECK(held != NULL);
    CHECK(fairlock_result_lock(result, 1) == NULL);
    CHECK_STR("page:0", held->key);
    CHECK(held->key_length == strlen("page:0"));
    CHECK(held->token == token);
    CHECK(held->remaining_ms > DEFAULT_LEASE_MS - SLACK_MS);
    CHECK(held->waiters == 1);
    CHECK(held->age_ms < SLACK_MS);
    CHECK(held->user == NULL);
    CHECK_STR("held", held->state);
    CHECK(held->value == NULL);
    CHECK(held->value_length == 0);
    CHECK_STR("operator", held->name);
    CHECK(strncmp(held->address, "127.0.0.1:", strlen("127.0.0.1:")) == 0);

    /* The accessors for other queries find nothing in this result. */
    CHECK(fairlock_result_waiter(result, 0) == NULL);
    CHECK(fairlock_result_node(result) == NULL);
    fairlock_result_free(result);
}

static void check_waiters(fairlock_client *client)
{
    fairlock_result *result;
    const uint32_t default_limit = 0;
    OK(fairlock_waiters(client, KEY("page:0"), default_limit, &result));

    const fairlock_waiter *first = fairlock_result_waiter(result, 0);
    CHECK(first != NULL);
    CHECK(fairlock_result_waiter(result, 1) == NULL);
    CHECK(first->position == 1);
    CHECK(first->waited_ms < TIMEOUT_MS);
    CHECK_STR("operator", first->name);
    CHECK(fairlock_result_count(result) == 1);
    fairlock_result_free(result);
}

static void check_pagination(fairlock_client *client)
{
    int seen = 0;
    int pages = 0;
    char after[MAX_KEY_BYTES];
    size_t after_length = 0;

    do {
        fairlock_result *result;
        const char *cursor = pages == 0 ? NULL : after;
        OK(fairlock_locks(client, KEY("page:"), cursor, after_length, PAGE, &result));
        pages += 1;
        CHECK(pages <= LOCKS); /* Ends the loop if the cursor does not advance. */

        for (size_t i = 0; fairlock_result_lock(result, i) != NULL; i++) {
            CHECK(i < PAGE);
            seen += 1;
        }

        /* The cursor belongs to the result, so copy it. The last page has none. */
        const void *next = fairlock_result_next(result, &after_length);
        if (next != NULL)
            memcpy(after, next, after_length);
        else
            after_length = 0;
        fairlock_result_free(result);
    } while (after_length > 0);

    CHECK(seen == LOCKS);
    CHECK(pages >= (LOCKS + PAGE - 1) / PAGE);
}

static void check_node_status(fairlock_client *client, const fairlock_server *server)
{
    fairlock_result *result;
    OK(fairlock_client_status(client, &result));

    const fairlock_node_status *node = fairlock_result_node(result);
    CHECK(node != NULL);
    CHECK(node->held == LOCKS);
    CHECK(node->waiting == 1);
    CHECK(node->connections >= 1);
    CHECK_STR("active", node->role);
    CHECK_STR(fairlock_server_address(server), node->node);
    CHECK_STR(FAIRLOCK_VERSION, node->version);
    CHECK_STR("", node->standbys);
    CHECK_STR(node->node, node->peers);
    CHECK(node->voters == 0); /* Only Raft mode has voters. */
    CHECK(!node->preemption_suspended);
    CHECK(node->problem == NULL);
    CHECK(node->cluster_id != NULL);
    CHECK(strlen(node->cluster_id) == 16); /* 64 bits in hexadecimal. */
    fairlock_result_free(result);
}

static void queries_describe_the_server_state(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client;
    fairlock_client_options named = FAIRLOCK_CLIENT_OPTIONS_INIT;
    named.name = "operator";
    named.connect_timeout_ms = TIMEOUT_MS;
    OK(fairlock_client_open(fairlock_server_address(server), &named, &client));

    fairlock_lock *locks[LOCKS];
    for (int i = 0; i < LOCKS; i++) {
        char key[32];
        snprintf(key, sizeof key, "page:%d", i);
        OK(fairlock_acquire(client, key, strlen(key), NULL, &locks[i]));
    }

    pthread_t waiter;
    pthread_create(&waiter, NULL, wait_for_lock, client);
    wait_for_queue(client, KEY("page:0"), 1);

    check_inspect(client, fairlock_lock_token(locks[0]));
    check_waiters(client);
    check_pagination(client);
    check_node_status(client, server);

    for (int i = 0; i < LOCKS; i++)
        OK(fairlock_release(locks[i]));
    pthread_join(waiter, NULL);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(value_is_published),
        TEST(queries_describe_the_server_state),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
