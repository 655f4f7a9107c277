/* An embedded three-node cluster: its configuration, and failover. */

#define _XOPEN_SOURCE 700
#include "support.h"

/* The indexes of the nodes, named after their initial roles, and their number. */
enum { ACTIVE, FIRST_STANDBY, LAST_STANDBY, NODES };

struct cluster {
    char addresses[NODES][FAIRLOCK_ADDRESS_SIZE];
    /* The comma-separated addresses. */
    char list[NODES * FAIRLOCK_ADDRESS_SIZE];
    /* In order of priority, so the first node that is running becomes active. */
    fairlock_server *nodes[NODES];
};

/* Returns the number of items in a comma-separated list. */
static int count_items(const char *list)
{
    if (list[0] == '\0')
        return 0;

    int count = 1;
    for (const char *c = list; *c != '\0'; c++) {
        if (*c == ',')
            count += 1;
    }
    return count;
}

/* Returns whether the node is active and has exactly `standbys` synced standbys. */
static int is_active(const char *address, int standbys)
{
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    /* Otherwise the client could follow a redirect, and return the status of another node. */
    options.follow_redirects = FAIRLOCK_FOLLOW_LISTED;
    /* A short timeout is safe, because the caller tries again. */
    options.connect_timeout_ms = 1000;

    fairlock_client *client;
    OK(fairlock_client_open(address, &options, &client));

    int active = 0;
    fairlock_result *result;
    fairlock_status status = fairlock_client_status(client, &result);
    if (status == FAIRLOCK_OK) {
        const fairlock_node_status *node = fairlock_result_node(result);
        active = strcmp(node->role, "active") == 0 && count_items(node->standbys) == standbys;
        fairlock_result_free(result);
    }

    fairlock_client_close(client);
    return active;
}

static void wait_until_active(const char *address, int standbys)
{
    double deadline = seconds_now() + TIMEOUT_SECONDS;
    while (!is_active(address, standbys)) {
        CHECK(seconds_now() < deadline);
        sleep_ms(1);
    }
}

static void start_cluster(struct cluster *cluster)
{
    cluster->list[0] = '\0';
    for (int i = 0; i < NODES; i++) {
        OK(fairlock_server_reserve_address(cluster->addresses[i], FAIRLOCK_ADDRESS_SIZE));
        if (i > 0)
            strcat(cluster->list, ",");
        strcat(cluster->list, cluster->addresses[i]);
    }

    for (int i = 0; i < NODES; i++) {
        /*
         * The long timeout, in seconds, prevents spurious failovers under valgrind. It does not
         * delay the detection of a killed node, because that node refuses connections.
         */
        const char *const settings[] = {
            "peers", cluster->list,
            "node", cluster->addresses[i],
            "failure_timeout", "30",
            NULL,
        };
        OK(fairlock_server_start(NULL, settings, &cluster->nodes[i]));
        CHECK_STR(cluster->addresses[i], fairlock_server_address(cluster->nodes[i]));
    }
    wait_until_active(cluster->addresses[ACTIVE], NODES - 1);
}

struct granted {
    fairlock_lock *lock;
    struct event event;
};

static void on_granted(void *data, fairlock_status status, fairlock_lock *lock)
{
    struct granted *granted = data;
    CHECK_STATUS(FAIRLOCK_OK, status);
    granted->lock = lock;
    event_signal(&granted->event);
}

/* A lock and its queue must survive stopping the active node with `stop`. */
static void check_failover(fairlock_status (*stop)(fairlock_server *))
{
    struct cluster cluster;
    struct granted granted = {.event = EVENT_INIT};
    fairlock_lock *lock;

    /* `other` is given only the last standby, and must find the active node through it. */
    start_cluster(&cluster);
    fairlock_client *client = open_client_at(cluster.list);
    fairlock_client *other = open_client_at(cluster.addresses[LAST_STANDBY]);

    /* `client` holds the key, and `other` queues for it. */
    OK(fairlock_acquire(client, KEY("order:42"), NULL, &lock));
    uint64_t token = fairlock_lock_token(lock);
    OK(fairlock_acquire_async(other, KEY("order:42"), NULL, on_granted, &granted));
    wait_for_queue(client, KEY("order:42"), 1);

    /* Stop the active node while both standbys are synced. The first one takes over. */
    wait_until_active(cluster.addresses[ACTIVE], NODES - 1);
    OK(stop(cluster.nodes[ACTIVE]));
    wait_until_active(cluster.addresses[FIRST_STANDBY], NODES - 2);

    /* The key is still held, and the waiter is still queued. */
    CHECK(fairlock_lock_held(lock) == 1);
    CHECK(queue_length(client, KEY("order:42")) == 1);
    CHECK(event_count(&granted.event) == 0);

    /* The new active node passes the key on, with a higher token. */
    OK(fairlock_release(lock));
    event_wait(&granted.event, 1);
    CHECK(fairlock_lock_token(granted.lock) > token);
    OK(fairlock_release(granted.lock));

    fairlock_client_close(client);
    fairlock_client_close(other);

    /* End the standby first, so that the active node stops without a handoff. */
    OK(fairlock_server_kill(cluster.nodes[LAST_STANDBY]));
    OK(fairlock_server_stop(cluster.nodes[FIRST_STANDBY]));
}

static void lock_and_queue_survive_a_handoff(void)
{
    check_failover(fairlock_server_stop);
}

static void lock_and_queue_survive_a_crash(void)
{
    check_failover(fairlock_server_kill);
}

static void invalid_cluster_arguments_are_rejected(void)
{
    static const struct {
        const char *settings[5];
        const char *message;
    } cases[] = {
        {{"peers", "a:1,b:1", "node", "c:1", NULL}, "must be one of `peers`"},
        {{"peers", "a:1,a:1", "node", "a:1", NULL}, "appears twice"},
        {{"peers", "a:1,b:1", NULL}, "required when `peers` is set"},
        {{"node", "a:1", NULL}, "requires `peers`"},
    };
    for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
        fairlock_server *server = (fairlock_server *)cases; /* The call must reset it to NULL. */
        CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                     fairlock_server_start(NULL, cases[i].settings, &server));
        CHECK(strstr(fairlock_last_error(), cases[i].message) != NULL);
        CHECK(server == NULL);
    }

    /* The other calls that set up a cluster check their arguments too. */
    char small[FAIRLOCK_ADDRESS_SIZE - 1];
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT, fairlock_server_reserve_address(small, sizeof small));
    CHECK_STATUS(FAIRLOCK_INVALID_ARGUMENT,
                 fairlock_server_reserve_address(NULL, FAIRLOCK_ADDRESS_SIZE));
    OK(fairlock_server_kill(NULL)); /* NULL is ignored. */
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(lock_and_queue_survive_a_handoff),
        TEST(lock_and_queue_survive_a_crash),
        TEST(invalid_cluster_arguments_are_rejected),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
