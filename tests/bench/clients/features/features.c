/* Repeats the features of the C client. tests/bench/interfaces.py describes the commands. */
#define _POSIX_C_SOURCE 200809L

#include <fairlock.h>

#include <assert.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* These expand to two arguments: the bytes and their length. */
#define TEXT(text) (text), FAIRLOCK_NUL_TERMINATED
#define FREE TEXT("free")
#define BUSY TEXT("busy")

enum { PERMITS = 4, MAX_CLIENTS = 16, WORD_SIZE = 128 };

/* The arguments of one line of the input. `keys` and `locks` have `size` elements. */
struct command {
    char url[WORD_SIZE];
    char feature[WORD_SIZE];
    unsigned size;
    double seconds;
    fairlock_client *client;
    char **keys;
    fairlock_lock **locks;
};

static void check(fairlock_status status) {
    if (status == FAIRLOCK_OK) return;
    fprintf(stderr, "%s: %s\n", fairlock_status_string(status), fairlock_last_error());
    exit(EXIT_FAILURE);
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (double)time.tv_sec + (double)time.tv_nsec / 1e9;
}

static fairlock_lock *acquire(fairlock_client *client, const fairlock_options *options) {
    fairlock_lock *lock;
    check(fairlock_acquire(client, FREE, options, &lock));
    return lock;
}

static void run_lock(const struct command *command) {
    check(fairlock_release(acquire(command->client, nullptr)));
}

static void run_try(const struct command *command) {
    fairlock_lock *lock;
    check(fairlock_try_acquire(command->client, FREE, nullptr, &lock));
    check(fairlock_release(lock));
}

static void run_refused(const struct command *command) {
    fairlock_lock *lock;
    fairlock_status status = fairlock_try_acquire(command->client, BUSY, nullptr, &lock);
    assert(status == FAIRLOCK_WOULD_BLOCK);
}

static void run_shared(const struct command *command) {
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.shared = true;
    check(fairlock_release(acquire(command->client, &options)));
}

static void run_permit(const struct command *command) {
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.limit = PERMITS;
    check(fairlock_release(acquire(command->client, &options)));
}

static void run_campaign(const struct command *command) {
    fairlock_lock *lock;
    check(fairlock_campaign(command->client, FREE, TEXT("value"), nullptr, &lock));
    check(fairlock_resign(lock));
}

static void expect_leader(fairlock_result *result, bool exists) {
    assert((fairlock_result_leader(result) != nullptr) == exists);
    fairlock_result_free(result);
}

static void expect_locks(fairlock_result *result, unsigned count) {
    assert(fairlock_result_lock(result, count - 1) != nullptr);
    fairlock_result_free(result);
}

static void run_leader(const struct command *command) {
    fairlock_result *result;
    check(fairlock_get_leader(command->client, BUSY, &result));
    expect_leader(result, true);
}

static void run_observe(const struct command *command) {
    fairlock_result *result;
    check(fairlock_get_leader(command->client, FREE, &result));
    expect_leader(result, false);

    fairlock_lock *lock;
    check(fairlock_campaign(command->client, FREE, TEXT("value"), nullptr, &lock));
    const uint64_t no_leader = 0;
    check(fairlock_observe(command->client, FREE, no_leader, &result));
    expect_leader(result, true);
    check(fairlock_resign(lock));
}

static void run_inspect(const struct command *command) {
    fairlock_result *result;
    check(fairlock_inspect(command->client, BUSY, &result));
    expect_locks(result, 1);
}

static void run_renew(const struct command *command) {
    fairlock_lock *lock = acquire(command->client, nullptr);
    check(fairlock_lock_renew(lock, fairlock_lock_lease_ms(lock)));
    check(fairlock_release(lock));
}

static void run_attach(const struct command *command) {
    uint64_t token = fairlock_lock_detach(acquire(command->client, nullptr));
    fairlock_lock *lock;
    check(fairlock_attach(command->client, FREE, token, nullptr, &lock));
    check(fairlock_release(lock));
}

static void run_evict(const struct command *command) {
    uint64_t token = fairlock_lock_detach(acquire(command->client, nullptr));
    const uint64_t all_holders = 0;
    int evicted;
    check(fairlock_evict(command->client, FREE, all_holders, &evicted));
    assert(evicted);

    fairlock_status status = fairlock_release_token(command->client, FREE, token);
    assert(status == FAIRLOCK_LOCK_LOST);
}

static void run_force(const struct command *command) {
    fairlock_lock_detach(acquire(command->client, nullptr));
    int released;
    check(fairlock_force_release(command->client, FREE, &released));
    assert(released);
}

static void run_connect(const struct command *command) {
    fairlock_client *client;
    check(fairlock_client_open(command->url, nullptr, &client));
    check(fairlock_release(acquire(client, nullptr)));
    fairlock_client_close(client);
}

static void run_set(const struct command *command) {
    const char *const *keys = (const char *const *)command->keys;
    fairlock_lock *lock;
    check(fairlock_acquire_all(command->client, keys, nullptr, command->size, nullptr, &lock));
    check(fairlock_release(lock));
}

static void run_nested(const struct command *command) {
    fairlock_lock **locks = command->locks;
    for (unsigned at = 0; at < command->size; at++)
        check(fairlock_acquire(command->client, TEXT(command->keys[at]), nullptr, &locks[at]));
    for (unsigned at = command->size; at > 0; at--) check(fairlock_release(locks[at - 1]));
}

static void run_list(const struct command *command) {
    char prefix[WORD_SIZE];
    snprintf(prefix, sizeof prefix, "listed:%u:", command->size);
    fairlock_result *result;
    check(fairlock_locks(command->client, TEXT(prefix), nullptr, 0, command->size, &result));
    expect_locks(result, command->size);
}

static void run_holders(const struct command *command) {
    char key[WORD_SIZE];
    snprintf(key, sizeof key, "readers:%u", command->size);
    fairlock_result *result;
    check(fairlock_holders(command->client, TEXT(key), command->size, &result));
    expect_locks(result, command->size);
}

static const struct feature {
    const char *name;
    void (*run)(const struct command *);
} FEATURES[] = {
    {"lock", run_lock},       {"try", run_try},         {"refused", run_refused},
    {"shared", run_shared},   {"permit", run_permit},   {"campaign", run_campaign},
    {"leader", run_leader},   {"observe", run_observe}, {"inspect", run_inspect},
    {"renew", run_renew},     {"attach", run_attach},   {"evict", run_evict},
    {"force", run_force},     {"connect", run_connect}, {"set", run_set},
    {"nested", run_nested},   {"list", run_list},       {"holders", run_holders},
    {},
};

static unsigned repeat(struct command *command) {
    const struct feature *feature = FEATURES;
    while (feature->name != nullptr && strcmp(feature->name, command->feature) != 0) feature++;
    assert(feature->name != nullptr);

    command->locks = calloc(command->size, sizeof *command->locks);
    command->keys = calloc(command->size, sizeof *command->keys);
    for (unsigned at = 0; at < command->size; at++) {
        command->keys[at] = malloc(WORD_SIZE);
        snprintf(command->keys[at], WORD_SIZE, "key:%u", at);
    }

    double end = now() + command->seconds;
    unsigned count = 0;
    do {
        feature->run(command);
        count++;
    } while (now() < end);

    for (unsigned at = 0; at < command->size; at++) free(command->keys[at]);
    free(command->keys);
    free(command->locks);
    return count;
}

/* Returns an array of locks that ends with a null pointer. */
static fairlock_lock **hold(const struct command *command) {
    fairlock_lock **locks = calloc(command->size + 1, sizeof *locks);
    double start = now();
    for (unsigned at = 0; at < command->size; at++) {
        double due = start + command->seconds * at / command->size;
        time_t whole = (time_t)due;
        struct timespec time = {.tv_sec = whole, .tv_nsec = (long)((due - (double)whole) * 1e9)};
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, nullptr);

        char key[WORD_SIZE];
        snprintf(key, sizeof key, "held:%d:%u", getpid(), at);
        check(fairlock_acquire(command->client, TEXT(key), nullptr, &locks[at]));
    }
    return locks;
}

static unsigned count_held(fairlock_lock **locks) {
    unsigned count = 0;
    for (; *locks != nullptr; locks++) {
        if (fairlock_lock_held(*locks)) count++;
    }
    return count;
}

/* Returns the client of a URL, and opens it on first use. */
static fairlock_client *client_for(const char *url) {
    static char *urls[MAX_CLIENTS];
    static fairlock_client *clients[MAX_CLIENTS];
    for (int at = 0; at < MAX_CLIENTS; at++) {
        if (urls[at] == nullptr) {
            urls[at] = strdup(url);
            check(fairlock_client_open(url, nullptr, &clients[at]));
        }
        if (strcmp(urls[at], url) == 0) return clients[at];
    }
    abort();
}

static bool read_command(struct command *command) {
    int fields = scanf("%127s %127s %u %lf", command->url, command->feature, &command->size,
                       &command->seconds);
    return fields == 4;
}

int main(void) {
    fairlock_lock **held = nullptr;
    struct command command;
    while (read_command(&command)) {
        command.client = client_for(command.url);

        unsigned count;
        if (strcmp(command.feature, "hold") == 0) {
            held = hold(&command);
            count = command.size;
        } else if (strcmp(command.feature, "held") == 0) {
            count = count_held(held);
        } else {
            count = repeat(&command);
        }
        printf("%u\n", count);
        fflush(stdout);
    }
    return 0;
}
