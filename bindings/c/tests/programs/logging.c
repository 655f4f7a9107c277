/* The records that a client passes to its log callback. */

#define _XOPEN_SOURCE 700
#include "support.h"

struct lock_records {
    struct event acquires;
    struct event releases;
};

static void count_lock_records(void *data, const fairlock_log_record *record)
{
    struct lock_records *logged = data;
    if (record->key == NULL)
        return; /* The record is not about a lock. */

    CHECK(record->level == FAIRLOCK_LOG_DEBUG);
    CHECK_STR("k", record->key);
    CHECK(record->key_length == strlen("k"));
    CHECK(record->token != 0);

    if (strcmp(record->event, "acquire") == 0) {
        CHECK_STR("granted", record->outcome);
        CHECK(record->duration_ms > 0);
        event_signal(&logged->acquires);
    } else {
        CHECK_STR("release", record->event);
        CHECK_STR("released", record->outcome);
        event_signal(&logged->releases);
    }
}

static void logs_acquire_and_release(void)
{
    fairlock_server *server = start_server();
    struct lock_records logged = {EVENT_INIT, EVENT_INIT};
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    fairlock_client *client;
    fairlock_lock *lock;

    options.on_log = count_lock_records;
    options.on_log_data = &logged;
    options.log_locks = 1;
    OK(fairlock_client_open(fairlock_server_address(server), &options, &client));

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    OK(fairlock_release(lock));
    event_wait(&logged.acquires, 1);
    event_wait(&logged.releases, 1);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

static void count_lost_locks(void *data, const fairlock_log_record *record)
{
    /* Only the records of `log_locks` have an outcome, and that option is off. */
    CHECK_STR("", record->outcome);

    if (strcmp(record->event, "lock_lost") == 0) {
        CHECK(record->level == FAIRLOCK_LOG_WARN);
        /* The message includes the namespace, and the key omits it. */
        CHECK(strstr(record->message, "app:k") != NULL);
        CHECK_STR("k", record->key);
        event_signal(data);
    }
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

    /* The client with the namespace takes over "app:k", which it knows as "k". */
    fairlock_lock *lock;
    OK(fairlock_acquire(plain, "app:k", FAIRLOCK_NUL_TERMINATED, NULL, &lock));
    uint64_t token = fairlock_lock_detach(lock);
    OK(fairlock_attach(client, KEY("k"), token, NULL, &lock));
    CHECK_STR("k", fairlock_lock_key(lock, NULL));
    OK(fairlock_lock_check(lock));

    /* After a forced release, the lock is lost and the loss is logged. */
    OK(fairlock_force_release(plain, KEY("app:k"), NULL));
    const uint64_t same_lease = 0;
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_renew(lock, same_lease));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_lock_check(lock));
    event_wait(&logged, 1);

    /* Neither the handle nor the detached token is of any further use. */
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_release(lock));
    CHECK_STATUS(FAIRLOCK_LOCK_LOST, fairlock_attach(client, KEY("k"), token, NULL, &lock));

    fairlock_client_close(client);
    fairlock_client_close(plain);
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(logs_acquire_and_release),
        TEST(lock_attached_in_a_namespace_logs_its_loss),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
