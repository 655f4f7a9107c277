/* The blocking API: acquire, renew, loss, release and queries. */

#define _XOPEN_SOURCE 700
#include "support.h"

static void acquire_and_release(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    size_t length = 99; /* Any wrong value, which the call must overwrite. */

    OK(fairlock_client_wait_connected(client));
    OK(fairlock_acquire(client, KEY("order:42"), NULL, &lock));
    CHECK_STR("order:42", fairlock_lock_key(lock, &length));
    CHECK(length == strlen("order:42"));
    CHECK_STR("order:42", fairlock_lock_key(lock, NULL));
    CHECK(fairlock_lock_token(lock) > 0);
    CHECK(fairlock_lock_token(lock) < (uint64_t)1 << 63);
    CHECK(fairlock_lock_lease_ms(lock) == DEFAULT_LEASE_MS);
    CHECK(fairlock_lock_remaining_ms(lock) > DEFAULT_LEASE_MS - SLACK_MS);
    CHECK(fairlock_lock_remaining_ms(lock) <= DEFAULT_LEASE_MS);
    CHECK(fairlock_lock_held(lock) == 1);

    OK(fairlock_release(lock));
    CHECK(is_free(client, KEY("order:42")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void binary_keys(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    char longest[MAX_KEY_BYTES];
    memset(longest, 'x', sizeof longest);
    const struct {
        const char *key;
        size_t length;
    } keys[] = {
        {KEY("a\0b")},
        {"a\0b", 1},
        {KEY("a\nb %")},
        {KEY("\xff\xfe")},
        {longest, sizeof longest},
        {longest, sizeof longest - 1},
        {KEY("\0")},
    };
    enum { KEYS = sizeof keys / sizeof *keys };
    fairlock_lock *locks[KEYS];

    /* Holding all keys at once shows that they are distinct. */
    for (int i = 0; i < KEYS; i++) {
        size_t length;
        OK(fairlock_try_acquire(client, keys[i].key, keys[i].length, NULL, &locks[i]));
        CHECK(locks[i] != NULL);
        const char *key = fairlock_lock_key(locks[i], &length);
        CHECK(length == keys[i].length);
        CHECK(memcmp(key, keys[i].key, length) == 0);
        CHECK(key[length] == '\0');
    }
    for (int i = 0; i < KEYS; i++)
        OK(fairlock_release(locks[i]));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void try_acquire(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_lock *second = (fairlock_lock *)client; /* Not NULL, so that a call must reset it. */

    OK(fairlock_try_acquire(client, KEY("k"), NULL, &lock));
    CHECK(lock != NULL);
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK, fairlock_try_acquire(client, KEY("k"), NULL, &second));
    CHECK_STR("k", fairlock_last_holder()->key);

    /* Another kind of failure clears the last holder. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_try_acquire(NULL, KEY("k"), NULL, &second));
    CHECK(fairlock_last_holder() == NULL);
    CHECK(second == NULL);

    OK(fairlock_release(second)); /* Releasing NULL does nothing. */
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void deadline(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_lock *none;
    int64_t overdrawn_budget = -1000000000000;

    /* A past deadline makes one attempt, however far in the past it is. */
    options.deadline_ms = fairlock_now_ms() + (uint64_t)overdrawn_budget;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_acquire(client, KEY("k"), &options, &none));

    options.deadline_ms = fairlock_now_ms() + 100;
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_acquire(client, KEY("k"), &options, &none));
    CHECK(fairlock_now_ms() >= options.deadline_ms);

    /* A deadline suits neither try_acquire nor `wait_ms`, and must be in range. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_try_acquire(client, KEY("k"), &options, &none));
    options.wait_ms = 1;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &none));
    options.wait_ms = 0;
    options.deadline_ms = UINT64_MAX;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &none));

    OK(fairlock_release(lock));
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void *wait_until_released(void *lock)
{
    fairlock_lost_reason reason;
    OK(fairlock_lock_wait_lost(lock, 0, &reason));
    CHECK(reason == FAIRLOCK_LOST_RELEASED);
    CHECK(!fairlock_lock_held(lock));
    fairlock_lock_free(lock);
    return NULL;
}

static void wait_lost_reports_timeout_release_and_expiry(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lost_reason reason;
    fairlock_lock *lock;
    pthread_t thread;

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    pthread_create(&thread, NULL, wait_until_released, fairlock_lock_retain(lock));
    CHECK_STATUS(FAIRLOCK_WAIT_TIMEOUT, fairlock_lock_wait_lost(lock, 20, &reason));
    CHECK(reason == FAIRLOCK_LOST_NONE);

    OK(fairlock_release(lock));
    pthread_join(thread, NULL);

    options.lease_ms = SHORT_LEASE_MS;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_lock_wait_lost(lock, TIMEOUT_MS, &reason));
    CHECK(reason == FAIRLOCK_LOST_EXPIRED);
    fairlock_lock_free(lock);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void last_reference_releases(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;

    options.keep_alive = 1;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    /* Freeing one of two references leaves the lock held. */
    fairlock_lock_free(fairlock_lock_retain(lock));
    OK(fairlock_lock_renew(lock, 0));

    fairlock_lock_free(lock);
    wait_until_free(client, KEY("k"));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void manual_renewal(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;

    enum { LEASE_MS = 20000, LONGER_MS = 50000 };
    options.lease_ms = LEASE_MS;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_lock_renew(lock, 0));
    CHECK(fairlock_lock_remaining_ms(lock) <= LEASE_MS);

    /* A longer renewal does not change the lock's own lease. */
    OK(fairlock_lock_renew(lock, LONGER_MS));
    CHECK(fairlock_lock_remaining_ms(lock) > LEASE_MS + SLACK_MS);
    CHECK(fairlock_lock_lease_ms(lock) == LEASE_MS);

    /* A renewal never shortens the lease. */
    OK(fairlock_lock_renew(lock, 1000));
    CHECK(fairlock_lock_remaining_ms(lock) > LEASE_MS + SLACK_MS);
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_renew(lock, UINT64_MAX));

    /* A renewal by token needs the current token. */
    OK(fairlock_renew_token(client, KEY("k"), fairlock_lock_token(lock), 60000));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST,
                 fairlock_renew_token(client, KEY("k"), fairlock_lock_token(lock) - 1, 1000));
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

struct loss {
    struct event event;
    int reason;
};

static void record_loss(void *data, fairlock_lost_reason reason)
{
    struct loss *loss = data;
    loss->reason = (int)reason;
    event_signal(&loss->event);
}

static void on_lost_runs_once(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct loss taken = {EVENT_INIT, 0};
    struct loss expired = {EVENT_INIT, 0};
    struct loss late = {EVENT_INIT, 0};
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;

    /* Lease expiry. */
    options.lease_ms = SHORT_LEASE_MS;
    options.on_lost = record_loss;
    options.on_lost_data = &expired;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    event_wait(&expired.event, 1);
    CHECK(expired.reason == FAIRLOCK_LOST_EXPIRED);
    CHECK(!fairlock_lock_held(lock));
    CHECK(fairlock_lock_remaining_ms(lock) == 0);

    /* A callback that is registered after the loss also runs. */
    OK(fairlock_lock_on_lost(lock, record_loss, &late));
    event_wait(&late.event, 1);
    CHECK(late.reason == FAIRLOCK_LOST_EXPIRED);
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_renew(lock, 0));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK(fairlock_last_lost_reason() == FAIRLOCK_LOST_EXPIRED);
    CHECK(event_count(&expired.event) == 1);
    CHECK(event_count(&late.event) == 1);

    /* A release by token is reported at once. No renewal is due before the test times out. */
    options.lease_ms = 600000;
    options.keep_alive = 1;
    options.on_lost_data = &taken;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_release_token(client, KEY("k"), fairlock_lock_token(lock)));
    event_wait(&taken.event, 1);
    CHECK(taken.reason == FAIRLOCK_LOST_TAKEN);
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK(fairlock_last_lost_reason() == FAIRLOCK_LOST_TAKEN);

    fairlock_client_close(client);
    CHECK(event_count(&taken.event) == 1);
    OK(fairlock_server_stop(server));
}

static void on_lost_is_replaceable(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct loss first = {EVENT_INIT, 0};
    struct loss second = {EVENT_INIT, 0};
    struct loss never = {EVENT_INIT, 0};
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_lock *released;
    fairlock_lock *cleared;

    /* Long enough for a busy machine to replace the callbacks first. */
    options.lease_ms = 3000;
    options.on_lost = record_loss;
    options.on_lost_data = &first;
    OK(fairlock_acquire(client, KEY("a"), &options, &lock));
    OK(fairlock_lock_on_lost(lock, record_loss, &second));

    options.on_lost_data = &never;
    OK(fairlock_acquire(client, KEY("b"), &options, &released));
    OK(fairlock_release(released));
    OK(fairlock_acquire(client, KEY("c"), &options, &cleared));
    OK(fairlock_lock_on_lost(cleared, NULL, NULL));

    event_wait(&second.event, 1);
    while (fairlock_lock_held(cleared))
        sleep_ms(1);

    CHECK(event_count(&first.event) == 0);
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(cleared));

    fairlock_client_close(client);
    CHECK(event_count(&first.event) == 0);
    CHECK(event_count(&second.event) == 1);
    CHECK(event_count(&never.event) == 0);
    OK(fairlock_server_stop(server));
}

static void lock_outlives_client(void)
{
    fairlock_server *server = start_server();
    const double join_timeout = 1; /* The seconds for which a close waits for the threads. */
    double elapsed = join_timeout;

    /* The lock still needs the threads, so a close that waited would time out in every attempt. */
    for (int attempt = 0; attempt < 5 && elapsed >= join_timeout; attempt++) {
        fairlock_client *client = open_client(server);
        fairlock_lock *lock;
        OK(fairlock_acquire(client, KEY("k"), NULL, &lock));

        double started = seconds_now();
        fairlock_client_close(client);
        elapsed = seconds_now() - started;

        OK(fairlock_lock_renew(lock, 0));
        OK(fairlock_release(lock));
    }

    CHECK(elapsed < join_timeout);
    OK(fairlock_server_stop(server));
}

/* Runs last, so that valgrind reports the library's threads if the free does not stop them. */
static void last_free_releases_after_close(void)
{
    fairlock_server *server = start_server();

    /* The second client can acquire the key only if the first free has released it. */
    for (int round = 0; round < 2; round++) {
        fairlock_client *client = open_client(server);
        fairlock_lock *lock;
        OK(fairlock_try_acquire(client, KEY("k"), NULL, &lock));
        fairlock_client_close(client);
        fairlock_lock_free(lock);
    }
    OK(fairlock_server_stop(server));
}

static void detached_lock_stays_held(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_lock *none;

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    uint64_t token = fairlock_lock_token(lock);
    CHECK(fairlock_lock_detach(lock) == token);
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK, fairlock_try_acquire(client, KEY("k"), NULL, &none));
    CHECK(none == NULL);

    OK(fairlock_release_token(client, KEY("k"), token));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release_token(client, KEY("k"), token));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void value_is_published(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *lock;
    fairlock_result *result;

    /* A length needs a value, and a value needs a length. */
    options.value_length = 3;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &lock));
    options.value = "a\0b";
    options.value_length = 0;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("k"), &options, &lock));

    options.value_length = 3;
    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_inspect(client, KEY("k"), &result));
    const fairlock_held_lock *held = fairlock_result_lock(result, 0);
    CHECK(held->value_length == 3);
    CHECK(memcmp(held->value, "a\0b", sizeof "a\0b") == 0); /* Includes a terminator. */
    fairlock_result_free(result);
    OK(fairlock_release(lock));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

/* queries() holds the keys "page:0" to "page:4", and queues one waiter for the first. */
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

    CHECK(fairlock_result_waiter(result, 0) == NULL);
    CHECK(fairlock_result_node(result) == NULL);
    fairlock_result_free(result);
}

static void check_waiters(fairlock_client *client)
{
    fairlock_result *result;
    OK(fairlock_waiters(client, KEY("page:0"), 0, &result));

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
        OK(fairlock_locks(client, KEY("page:"), pages == 0 ? NULL : after, after_length, PAGE,
                          &result));
        for (size_t i = 0; fairlock_result_lock(result, i) != NULL; i++) {
            CHECK(i < PAGE);
            seen += 1;
        }
        pages += 1;
        CHECK(pages <= LOCKS);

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
    CHECK(node->voters == 0);
    CHECK(!node->preemption_suspended);
    CHECK(node->problem == NULL);
    CHECK(node->cluster_id != NULL);
    CHECK(strlen(node->cluster_id) == 16); /* 64 bits in hexadecimal. */
    fairlock_result_free(result);
}

static void queries(void)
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

static void count_lost_locks(void *data, const fairlock_log_record *record)
{
    CHECK_STR("", record->outcome);
    if (strcmp(record->event, "lock_lost") == 0) {
        CHECK(record->level == FAIRLOCK_LOG_WARN);
        CHECK(strstr(record->message, "app:k") != NULL);
        CHECK_STR("k", record->key);
        event_signal(data);
    }
}

static void count_timings(void *data, const fairlock_log_record *record)
{
    if (record->key != NULL) {
        int is_acquire = strcmp(record->event, "acquire") == 0;
        CHECK_STR(is_acquire ? "granted" : "released", record->outcome);
        CHECK(record->level == FAIRLOCK_LOG_DEBUG);
        CHECK(record->key_length == 1);
        CHECK(record->token != 0);
        CHECK(!is_acquire || record->duration_ms > 0);
        event_signal(data);
    }
}

static void logs_acquire_and_release(void)
{
    fairlock_server *server = start_server();
    struct event logged = EVENT_INIT;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_client *client;
    fairlock_lock *lock;

    options.on_log = count_timings;
    options.on_log_data = &logged;
    options.log_locks = 1;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    OK(fairlock_release(lock));
    event_wait(&logged, 2); /* One record for each call. */

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void lock_attached_in_a_namespace_logs_its_loss(void)
{
    fairlock_server *server = start_server();
    fairlock_client *plain = open_client(server);
    fairlock_client *client;
    struct event logged = EVENT_INIT;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    options.key_namespace = "app:";
    options.on_log = count_lost_locks;
    options.on_log_data = &logged;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));

    fairlock_lock *lock;
    OK(fairlock_acquire(plain, "app:k", FAIRLOCK_NUL_TERMINATED, NULL, &lock));
    uint64_t token = fairlock_lock_detach(lock);
    OK(fairlock_attach(client, KEY("k"), token, NULL, &lock));
    CHECK_STR("k", fairlock_lock_key(lock, NULL));
    OK(fairlock_lock_check(lock));

    OK(fairlock_force_release(plain, KEY("app:k"), NULL));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_renew(lock, 0));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_check(lock));
    event_wait(&logged, 1);
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_attach(client, KEY("k"), token, NULL, &lock));

    fairlock_client_close(client);
    fairlock_client_close(plain);
    OK(fairlock_server_stop(server));
}

static void min_hold_lasts_until_a_forced_release(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.min_hold_ms = TIMEOUT_MS;
    fairlock_lock *lock;

    OK(fairlock_acquire(client, KEY("k"), &options, &lock));
    OK(fairlock_release(lock));

    int locked;
    int released;
    OK(fairlock_locked(client, KEY("k"), &locked));
    CHECK(locked == 1);
    OK(fairlock_force_release(client, KEY("k"), &released));
    CHECK(released == 1);

    OK(fairlock_locked(client, KEY("k"), &locked));
    CHECK(locked == 0);
    OK(fairlock_force_release(client, KEY("k"), &released));
    CHECK(released == 0);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void permits_in_a_set(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    const char *const keys[] = {"bx", "a"};
    const size_t lengths[] = {1, FAIRLOCK_NUL_TERMINATED};
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    fairlock_lock *set;
    fairlock_lock *permit;
    fairlock_lock *none;

    /* A set needs a key. */
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_acquire_all(client, keys, NULL, 0, NULL, &none));

    /* These values would be valid if they were truncated to 32 bits. */
    options.limit = ((uint64_t)1 << 32) + 2;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("b"), &options, &none));
    options.limit = 5;
    options.weight = ((uint64_t)1 << 32) + 2;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_acquire(client, KEY("b"), &options, &none));

    /* The set is "a" and "b". Two permits of weight 2 leave no room for a third on "b". */
    options.weight = 2;
    OK(fairlock_acquire_all(client, keys, lengths, 2, &options, &set));
    OK(fairlock_acquire(client, KEY("b"), &options, &permit));

    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK,
                 fairlock_try_acquire_all(client, keys, lengths, 2, &options, &none));

    /* An exclusive request conflicts with permits. */
    CHECK_STATUS(FAIRLOCK_REFUSED, fairlock_acquire(client, KEY("b"), NULL, &none));
    CHECK_STR("conflict", fairlock_last_code());

    fairlock_result *result;
    OK(fairlock_holders(client, KEY("b"), 1, &result));
    CHECK(fairlock_result_count(result) == 2);
    CHECK(fairlock_result_lock(result, 1) == NULL);
    const fairlock_held_lock *first = fairlock_result_lock(result, 0);
    CHECK(first->token == fairlock_lock_token_for(set, KEY("b")));
    CHECK(first->mode == FAIRLOCK_PERMIT);
    CHECK(first->limit == 5);
    CHECK(first->holders == 2);
    CHECK(first->weight == 2);
    CHECK(first->held_weight == 4);
    fairlock_result_free(result);

    OK(fairlock_release(set));
    OK(fairlock_release(permit));
    CHECK(is_free(client, KEY("a")));
    CHECK(is_free(client, KEY("b")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void on_leader(void *data, fairlock_status status, const fairlock_leader *leader)
{
    OK(status);
    CHECK_STR("10.0.0.5", leader->value);
    event_signal(data);
}

static void election(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct event elected = EVENT_INIT;
    OK(fairlock_observe_async(client, KEY("e"), 0, on_leader, &elected));

    /* A campaign cannot be shared. */
    fairlock_lock *lock;
    fairlock_options shared = FAIRLOCK_OPTIONS_INIT;
    shared.shared = 1;
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_campaign(client, KEY("e"), KEY("v"), &shared, &lock));

    OK(fairlock_campaign(client, KEY("e"), KEY("10.0.0.5"), NULL, &lock));
    event_wait(&elected, 1);

    fairlock_result *first;
    fairlock_result *second;
    OK(fairlock_get_leader(client, KEY("e"), &first));
    const fairlock_leader *leader = fairlock_result_leader(first);
    CHECK(leader->token == fairlock_lock_token(lock));
    CHECK(leader->value_length == strlen("10.0.0.5"));

    OK(fairlock_resign(lock));
    OK(fairlock_observe(client, KEY("e"), leader->token, &second));
    CHECK(fairlock_result_leader(second) == NULL);

    fairlock_result_free(first);
    fairlock_result_free(second);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void fence_sql_outlives_its_lock(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;
    fairlock_fence_sql *unknown;
    fairlock_fence_sql *mysql;
    fairlock_fence_sql *sqlite;

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_fence_sql(lock, "oracle", &unknown));
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_lock_fence_sql(lock, NULL, &unknown));
    CHECK(unknown == NULL);

    OK(fairlock_lock_fence_sql(lock, "mysql", &mysql));
    OK(fairlock_lock_fence_sql(lock, "sqlite", &sqlite));
    OK(fairlock_release(lock));

    CHECK(strstr(mysql->table, "CREATE TABLE"));
    CHECK(strstr(mysql->claim, "x'6b'")); /* "k" in hexadecimal. */
    CHECK(strstr(mysql->check, "FOR UPDATE"));
    CHECK(mysql->reset != NULL);
    CHECK(sqlite->reset == NULL);

    fairlock_fence_sql_free(mysql);
    fairlock_fence_sql_free(sqlite);
    fairlock_fence_sql_free(NULL);
    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(acquire_and_release),
        TEST(binary_keys),
        TEST(try_acquire),
        TEST(deadline),
        TEST(wait_lost_reports_timeout_release_and_expiry),
        TEST(last_reference_releases),
        TEST(manual_renewal),
        TEST(on_lost_runs_once),
        TEST(on_lost_is_replaceable),
        TEST(lock_outlives_client),
        TEST(detached_lock_stays_held),
        TEST(lock_attached_in_a_namespace_logs_its_loss),
        TEST(min_hold_lasts_until_a_forced_release),
        TEST(logs_acquire_and_release),
        TEST(permits_in_a_set),
        TEST(election),
        TEST(value_is_published),
        TEST(queries),
        TEST(fence_sql_outlives_its_lock),
        TEST(last_free_releases_after_close),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
