/* Fork safety: a child can use the library without affecting its parent. */

#define _XOPEN_SOURCE 700
#include "support.h"

struct fixture {
    fairlock_server *server;
    char address[FAIRLOCK_ADDRESS_SIZE];
    fairlock_client *client;
    fairlock_lock *lock;
    /* The token of the parent's queued request. */
    fairlock_cancel_token *pending;
    /* Counts the calls of count_completion() in this process. */
    struct event completed;
};

static void count_completion(void *data, fairlock_status status, fairlock_lock *lock)
{
    struct fixture *fixture = data;
    OK(status);
    OK(fairlock_release(lock));
    event_signal(&fixture->completed);
}

/* Leaves the parent with a lock on "parent", and a second request queued for it. */
static void setup(struct fixture *fixture)
{
    fixture->server = start_server();
    snprintf(fixture->address, sizeof fixture->address, "%s",
             fairlock_server_address(fixture->server));
    fixture->client = open_client(fixture->server);
    fixture->completed = (struct event)EVENT_INIT;

    OK(fairlock_acquire(fixture->client, KEY("parent"), NULL, &fixture->lock));
    fixture->pending =
        acquire_cancellable(fixture->client, KEY("parent"), count_completion, fixture);
    wait_for_queue(fixture->client, KEY("parent"), 1);
}

/* Also checks that the parent's lock and queued request are intact. */
static void teardown(struct fixture *fixture)
{
    CHECK(fairlock_lock_held(fixture->lock));
    CHECK(queue_length(fixture->client, KEY("parent")) == 1);
    CHECK(event_count(&fixture->completed) == 0);

    OK(fairlock_release(fixture->lock));
    event_wait(&fixture->completed, 1);
    fairlock_cancel_token_free(fixture->pending);
    fairlock_client_close(fixture->client);
    CHECK(event_count(&fixture->completed) == 1);
    OK(fairlock_server_stop(fixture->server));
}

static void use_new_client(void *data)
{
    struct fixture *fixture = data;
    fairlock_client *client = open_client_at(fixture->address);
    fairlock_lock *lock;
    fairlock_lock *none = fixture->lock; /* Not NULL, so that the call must reset it. */

    OK(fairlock_acquire(client, KEY("child"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK, fairlock_try_acquire(client, KEY("parent"), NULL, &none));
    CHECK(none == NULL);
    OK(fairlock_release(lock));

    fairlock_client_close(client);
}

static void child_can_open_a_new_client(void)
{
    struct fixture fixture;
    setup(&fixture);
    in_child(use_new_client, &fixture);
    teardown(&fixture);
}

static void use_inherited_client(void *data)
{
    struct fixture *fixture = data;
    fairlock_lock *lock;
    fairlock_lock *none = fixture->lock; /* Not NULL, so that the call must reset it. */

    OK(fairlock_acquire(fixture->client, KEY("child"), NULL, &lock));
    CHECK_STATUS(FAIRLOCK_WOULD_BLOCK,
                 fairlock_try_acquire(fixture->client, KEY("parent"), NULL, &none));
    CHECK(none == NULL);
    OK(fairlock_release(lock));

    /* Callbacks run in the child too, and closing does not run that of the parent's request. */
    OK(fairlock_acquire_async(fixture->client, KEY("child"), NULL, count_completion, fixture));
    event_wait(&fixture->completed, 1);
    fairlock_client_close(fixture->client);
    CHECK(event_count(&fixture->completed) == 1);
}

static void child_can_use_an_inherited_client(void)
{
    struct fixture fixture;
    setup(&fixture);
    in_child(use_inherited_client, &fixture);
    teardown(&fixture);
}

static void use_inherited_handles(void *data)
{
    struct fixture *fixture = data;

    /* The child can read the lock's key and token, but it does not hold the lock. */
    CHECK_STR("parent", fairlock_lock_key(fixture->lock, NULL));
    CHECK(fairlock_lock_token(fixture->lock) != 0);
    CHECK(!fairlock_lock_held(fixture->lock));
    CHECK(fairlock_lock_remaining_ms(fixture->lock) == 0);
    CHECK_STATUS(FAIRLOCK_FORKED, fairlock_lock_renew(fixture->lock, 0));
    CHECK_STATUS(FAIRLOCK_FORKED, fairlock_lock_wait_lost(fixture->lock, 0, NULL));

    /* None of this may affect the parent, as teardown() checks, or run its callback here. */
    OK(fairlock_cancel(fixture->pending));
    fairlock_cancel_token_free(fixture->pending);
    CHECK_STATUS(FAIRLOCK_FORKED, fairlock_release(fixture->lock));
    fairlock_client_close(fixture->client);
    CHECK(event_count(&fixture->completed) == 0);
    CHECK_STATUS(FAIRLOCK_FORKED, fairlock_server_stop(fixture->server));
}

static void child_cannot_affect_the_parents_lock_request_or_server(void)
{
    struct fixture fixture;
    setup(&fixture);
    in_child(use_inherited_handles, &fixture);
    teardown(&fixture);
}

/* A daemon closes every descriptor, including those that the library had open. */
static void daemonize(void *data)
{
    enum { FD_LIMIT = 1024 }; /* Far more than this program opens. */
    for (int fd = STDERR_FILENO + 1; fd < FD_LIMIT; fd++)
        close(fd);
    use_inherited_client(data);
}

static void inherited_client_works_after_closing_all_descriptors(void)
{
    struct fixture fixture;
    setup(&fixture);
    in_child(daemonize, &fixture);
    teardown(&fixture);
}

/* in_child() calls _exit() when this returns. */
static void skip_exit_handlers(void *data)
{
    (void)data;
}

static void run_exit_handlers(void *data)
{
    (void)data;
    exit(0);
}

static void child_exit_keeps_locks(void)
{
    enum { ROUNDS = 10 }; /* Arbitrary. */
    struct fixture fixture;
    setup(&fixture);

    for (int i = 0; i < ROUNDS; i++) {
        in_child(skip_exit_handlers, NULL);
        in_child(run_exit_handlers, NULL);
    }

    teardown(&fixture);
}

struct load {
    fairlock_client *client;
    struct event stop;
};

static void *generate_load(void *data)
{
    struct load *load = data;
    while (event_count(&load->stop) == 0) {
        fairlock_lock *lock;
        OK(fairlock_acquire(load->client, KEY("busy"), NULL, &lock));
        OK(fairlock_release(lock));
    }
    return NULL;
}

/* A child must not deadlock on a mutex that another thread held at the time of the fork. */
static void fork_under_load(void)
{
    /* Only some forks coincide with a held mutex, so fork an arbitrary number of times. */
    enum { THREADS = 2, FORKS = 20 };
    struct fixture fixture;
    setup(&fixture);

    pthread_t threads[THREADS];
    struct load load = {.client = fixture.client, .stop = EVENT_INIT};
    for (int i = 0; i < THREADS; i++)
        pthread_create(&threads[i], NULL, generate_load, &load);

    for (int i = 0; i < FORKS; i++)
        in_child(use_new_client, &fixture);

    event_signal(&load.stop);
    for (int i = 0; i < THREADS; i++)
        pthread_join(threads[i], NULL);

    teardown(&fixture);
}

struct fork_state {
    struct event forked;
    struct event completed;
    pid_t child;
};

/* The child returns from the callback, upon which the library must make it exit. */
static void fork_and_return(void *data, fairlock_status status, fairlock_lock *lock)
{
    struct fork_state *fork_state = data;
    CHECK_STATUS(FAIRLOCK_OK, status);

    fflush(stdout);
    pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        alarm(TIMEOUT_SECONDS);
        CHECK_STATUS(FAIRLOCK_FORKED, fairlock_release(lock));
        return;
    }

    OK(fairlock_release(lock));
    fork_state->child = child;
    event_signal(&fork_state->forked);
}

static void release_on_acquire(void *data, fairlock_status status, fairlock_lock *lock)
{
    struct fork_state *fork_state = data;
    CHECK_STATUS(FAIRLOCK_OK, status);
    OK(fairlock_release(lock));
    event_signal(&fork_state->completed);
}

/* The child must not resume the background runtime, which would consume the parent's events. */
static void fork_in_callback(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    struct fork_state fork_state = {.forked = EVENT_INIT, .completed = EVENT_INIT};
    int result;

    OK(fairlock_acquire_async(client, KEY("k"), NULL, fork_and_return, &fork_state));
    event_wait(&fork_state.forked, 1);

    /* A reply that the child consumed would stall one of these. Their number is arbitrary. */
    enum { ACQUIRES = 100 };
    for (int i = 1; i <= ACQUIRES; i++) {
        OK(fairlock_acquire_async(client, KEY("k"), NULL, release_on_acquire, &fork_state));
        event_wait(&fork_state.completed, i);
    }

    CHECK(waitpid(fork_state.child, &result, 0) == fork_state.child);
    CHECK(WIFEXITED(result));
    CHECK(WEXITSTATUS(result) == 0);

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

struct detached {
    fairlock_client *client;
    uint64_t token;
};

static void attach_in_child(void *data)
{
    struct detached *detached = data;
    fairlock_lock *lock;
    OK(fairlock_attach(detached->client, KEY("k"), detached->token, NULL, &lock));
    OK(fairlock_release(lock));
}

static void child_attaches_a_detached_lock(void)
{
    fairlock_server *server = start_server();
    fairlock_client *client = open_client(server);
    fairlock_lock *lock;

    OK(fairlock_acquire(client, KEY("k"), NULL, &lock));
    uint64_t token = fairlock_lock_detach(lock);

    struct detached detached = {.client = client, .token = token};
    in_child(attach_in_child, &detached);
    CHECK(is_free(client, KEY("k")));

    fairlock_client_close(client);
    OK(fairlock_server_stop(server));
}

int main(int argc, char **argv)
{
    static const struct test tests[] = {
        TEST(child_can_open_a_new_client),
        TEST(child_can_use_an_inherited_client),
        TEST(inherited_client_works_after_closing_all_descriptors),
        TEST(child_cannot_affect_the_parents_lock_request_or_server),
        TEST(child_exit_keeps_locks),
        TEST(fork_under_load),
        TEST(fork_in_callback),
        TEST(child_attaches_a_detached_lock),
        {NULL, NULL},
    };
    return run_tests(tests, argc, argv);
}
