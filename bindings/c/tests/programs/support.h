/* Assertions, events, fixtures and the runner for the test programs. */

#ifndef SUPPORT_H
#define SUPPORT_H

#include <errno.h>
#include <fairlock.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* Long enough for valgrind on a loaded machine. */
#define TIMEOUT_SECONDS 60
#define TIMEOUT_MS (TIMEOUT_SECONDS * 1000)

/* The library's defaults and limits. */
#define DEFAULT_LEASE_MS 30000
#define MAX_KEY_BYTES 512

/* The most time that may pass between a grant and a check of its age or remaining lease. */
#define SLACK_MS 10000

/* For tests that wait for an expiry. A lease must exceed a round trip, even on a busy machine. */
#define SHORT_LEASE_MS 500

#define CHECK(condition) check((condition) != 0, #condition, __FILE__, __LINE__)
#define CHECK_STATUS(expected, call) check_status((expected), (call), #call, __FILE__, __LINE__)
#define OK(call) CHECK_STATUS(FAIRLOCK_OK, call)
#define CHECK_STR(expected, text) check_str((expected), (text), #text, __FILE__, __LINE__)

/* Expands a string literal to the key and length arguments. */
#define KEY(text) (text), sizeof(text) - 1

static inline void check(int condition, const char *expression, const char *file, int line)
{
    if (!condition) {
        fprintf(stderr, "%s:%d: check failed: %s; last error: %s\n", file, line, expression,
                fairlock_last_error());
        abort();
    }
}

static inline void check_status(int expected, int status, const char *expression, const char *file,
                                int line)
{
    if (status != expected) {
        fprintf(stderr, "%s:%d: %s returned %s, expected %s; last error: %s\n", file, line,
                expression, fairlock_status_string(status), fairlock_status_string(expected),
                fairlock_last_error());
        abort();
    }
}

static inline void check_str(const char *expected, const char *text, const char *expression,
                             const char *file, int line)
{
    if (text == NULL || strcmp(expected, text) != 0) {
        fprintf(stderr, "%s:%d: %s is \"%s\", expected \"%s\"\n", file, line, expression,
                text == NULL ? "(NULL)" : text, expected);
        abort();
    }
}

/* A counter that threads can wait on. */
struct event {
    pthread_mutex_t mutex;
    pthread_cond_t changed;
    int count;
};

#define EVENT_INIT {PTHREAD_MUTEX_INITIALIZER, PTHREAD_COND_INITIALIZER, 0}

static inline void event_signal(struct event *event)
{
    pthread_mutex_lock(&event->mutex);
    event->count += 1;
    pthread_cond_broadcast(&event->changed);
    pthread_mutex_unlock(&event->mutex);
}

static inline int event_count(struct event *event)
{
    pthread_mutex_lock(&event->mutex);
    int count = event->count;
    pthread_mutex_unlock(&event->mutex);
    return count;
}

/* Returns whether the counter reached `count` before the timeout. */
static inline int event_timed_wait(struct event *event, int count, double seconds)
{
    struct timespec deadline;
    clock_gettime(CLOCK_REALTIME, &deadline);
    double fraction = seconds - (double)(long)seconds;
    long nanoseconds = deadline.tv_nsec + (long)(fraction * 1e9);
    deadline.tv_sec += (time_t)seconds + nanoseconds / 1000000000L;
    deadline.tv_nsec = nanoseconds % 1000000000L;

    int result = 0;
    pthread_mutex_lock(&event->mutex);
    while (event->count < count && result == 0)
        result = pthread_cond_timedwait(&event->changed, &event->mutex, &deadline);
    int reached = event->count >= count;
    pthread_mutex_unlock(&event->mutex);
    return reached;
}

static inline void event_wait(struct event *event, int count)
{
    check(event_timed_wait(event, count, TIMEOUT_SECONDS), "event before timeout", __FILE__,
          __LINE__);
}

static inline double seconds_now(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static inline void sleep_ms(long ms)
{
    struct timespec time;
    time.tv_sec = ms / 1000;
    time.tv_nsec = ms % 1000 * 1000000L;
    while (nanosleep(&time, &time) != 0 && errno == EINTR) {
    }
}

static inline fairlock_server *start_server(void)
{
    fairlock_server *server;
    OK(fairlock_server_start(NULL, NULL, &server));
    return server;
}

/* Uses a long connect timeout, because valgrind starts slowly. */
static inline fairlock_client *open_client_at(const char *address)
{
    fairlock_client *client;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;
    options.connect_timeout_ms = TIMEOUT_MS;
    OK(fairlock_client_open(address, &options, &client));
    return client;
}

static inline fairlock_client *open_client(const fairlock_server *server)
{
    return open_client_at(fairlock_server_address(server));
}

static inline uint64_t queue_length(fairlock_client *client, const void *key, size_t length)
{
    fairlock_result *result;
    OK(fairlock_inspect(client, key, length, &result));
    uint64_t count = fairlock_result_count(result);
    fairlock_result_free(result);
    return count;
}

static inline int is_free(fairlock_client *client, const void *key, size_t length)
{
    fairlock_result *result;
    OK(fairlock_inspect(client, key, length, &result));
    int unlocked = fairlock_result_lock(result, 0) == NULL;
    fairlock_result_free(result);
    return unlocked;
}

static inline void wait_for_queue(fairlock_client *client, const void *key, size_t length,
                                  uint64_t count)
{
    double deadline = seconds_now() + TIMEOUT_SECONDS;
    while (queue_length(client, key, length) != count) {
        CHECK(seconds_now() < deadline);
        sleep_ms(1);
    }
}

static inline void wait_until_free(fairlock_client *client, const void *key, size_t length)
{
    double deadline = seconds_now() + TIMEOUT_SECONDS;
    while (!is_free(client, key, length)) {
        CHECK(seconds_now() < deadline);
        sleep_ms(1);
    }
}

/* Starts an acquire with its own token, which the caller frees. */
static inline fairlock_cancel_token *acquire_cancellable(fairlock_client *client, const void *key,
                                                         size_t length,
                                                         fairlock_acquire_callback callback,
                                                         void *data)
{
    fairlock_cancel_token *token = fairlock_cancel_token_new();
    fairlock_cancel_token *previous = fairlock_use_cancel_token(token);
    OK(fairlock_acquire_async(client, key, length, NULL, callback, data));
    fairlock_use_cancel_token(previous);
    return token;
}

/* Runs `body` in a child process and checks that it exits successfully. */
static inline void in_child(void (*body)(void *), void *data)
{
    fflush(stdout);
    pid_t child = fork();
    CHECK(child >= 0);
    if (child == 0) {
        alarm(TIMEOUT_SECONDS);
        body(data);
        _exit(0);
    }

    int result;
    CHECK(waitpid(child, &result, 0) == child);
    if (!WIFEXITED(result) || WEXITSTATUS(result) != 0) {
        fprintf(stderr, "child failed with wait status %#x\n", (unsigned)result);
        abort();
    }
}

struct test {
    const char *name;
    void (*run)(void);
};

#define TEST(function) {#function, function}

/* Runs the tests named on the command line, or all of them. */
static inline int run_tests(const struct test *tests, int argc, char **argv)
{
    for (const struct test *test = tests; test->name != NULL; test++) {
        int selected = argc < 2;
        for (int i = 1; i < argc; i++)
            selected |= strcmp(argv[i], test->name) == 0;
        if (!selected)
            continue;

        /* A failed test ends the process, so print its name first. */
        printf("running %s\n", test->name);
        fflush(stdout);

        double started = seconds_now();
        test->run();
        printf("ok %s (%.2f s)\n", test->name, seconds_now() - started);
        fflush(stdout);
    }
    return 0;
}

#endif
