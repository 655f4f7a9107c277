/*
 * The C conformance driver. See ../README.md for the commands.
 *
 * Each call blocks its own thread. Acquires marked `cancellable` use the callback API instead,
 * because they must have started before the next command runs. A campaign always uses it.
 */
#define _POSIX_C_SOURCE 200809L

#include <fairlock.h>

#include <inttypes.h>
#include <limits.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* Unless a size is derived, it is simply more than any scenario needs. */
enum {
    MAX_OPERATIONS = 32,
    MAX_WORDS = 24,
    MAX_KEYS = 24,
    OPERATION_NAME_SIZE = 8,
    RUN_ID_SIZE = 24,
    LOG_KEY_SIZE = 24,
    SERVERS_SIZE = 1024,
    /* A key or value has at most 512 bytes, and an escape has three. */
    ENCODED_SIZE = 3 * 512 + 1
};

/* The positions of a command's words. The options follow the operands. */
enum { VERB, OPERATION, FIRST_OPERAND, SECOND_OPERAND };

enum { ASCII_DELETE = 0x7F };

static const char *const CLIENT_OPTIONS[] = {
    "servers=", "url_prefix=", "namespace=", "name=", "secret=", "ca_file=",
    "connect_timeout=", "retry_for=", "follow_redirects=", "log=", NULL,
};
static const char *const CALL_OPTIONS[] = {
    "lease=", "wait=", "deadline=", "keep_alive", "min_hold=", "max_hold=",
    "release_after_disconnect=", "shared", "limit=", "weight=", "value=", "cancellable", NULL,
};

struct context;

/* An operation, with its acquired lock and its cancellation token. */
struct operation {
    struct context *context;
    char name[OPERATION_NAME_SIZE];
    fairlock_lock *lock;
    fairlock_cancel_token *token;
};

/* The state of one scenario run. */
struct context {
    char run_id[RUN_ID_SIZE];
    /* The key whose warnings are reported. */
    char log_key[LOG_KEY_SIZE];
    fairlock_client *client;
    /* The number of threads that are using the client. */
    int threads;
    struct operation operations[MAX_OPERATIONS];
    int operation_count;
    struct context *next;
};

/* A parsed `run_id verb op argument...` line. `words` point into `line`, after the run ID. */
struct command {
    struct context *context;
    struct operation *operation;
    char *line;
    char *words[MAX_WORDS];
    int word_count;
};

/* Protects the operations and thread counts of all contexts, and the removal of their clients. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;

/*
 * Prints a line with one write, which is atomic on a pipe. This avoids stdio, because exit()
 * flushes a stream without locking it, and so repeats a line that another thread is writing.
 */
__attribute__((format(printf, 1, 2)))
static void print_line(const char *format, ...) {
    char line[PIPE_BUF];
    va_list arguments;
    va_start(arguments, format);
    int length = vsnprintf(line, sizeof line, format, arguments);
    va_end(arguments);
    if (length >= PIPE_BUF) abort();

    ssize_t written = write(STDOUT_FILENO, line, (size_t)length);
    if (written != length) abort();
}

/* Reports a result of an operation. The arguments are those of printf(). */
__attribute__((format(printf, 2, 3)))
static void report(const struct operation *operation, const char *format, ...) {
    char text[PIPE_BUF];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);

    print_line("%s %s %s\n", operation->context->run_id, operation->name, text);
}

static void report_timeout(const struct operation *operation) {
    const fairlock_held_lock *holder = fairlock_last_holder();
    if (holder == NULL) {
        report(operation, "error wait_timeout");
        return;
    }
    report(operation, "error wait_timeout %s %s %" PRIu64 " %" PRIu64, holder->key, holder->name,
           holder->age_ms, fairlock_last_position());
}

/* Must run on the thread that received `status`, because it reads that thread's last error. */
static void report_error(const struct operation *operation, fairlock_status status) {
    switch (status) {
    case FAIRLOCK_WAIT_TIMEOUT: report_timeout(operation); break;
    case FAIRLOCK_CONNECTION_FAILED: report(operation, "error connection_failed"); break;
    case FAIRLOCK_INVALID_ARGUMENT: report(operation, "error invalid_argument"); break;
    case FAIRLOCK_REFUSED: report(operation, "error refused %s", fairlock_last_code()); break;
    case FAIRLOCK_LOCK_LOST: {
        const char *reason = fairlock_lost_reason_string(fairlock_last_lost_reason());
        report(operation, "error lock_lost %s", reason);
        break;
    }
    case FAIRLOCK_RELEASE_UNCONFIRMED: report(operation, "error release_unconfirmed"); break;
    case FAIRLOCK_CLOSED: report(operation, "error closed"); break;
    case FAIRLOCK_FORKED: report(operation, "error forked"); break;
    case FAIRLOCK_CANCELLED: report(operation, "error cancelled"); break;
    default: report(operation, "error %s", fairlock_status_string(status));
    }
}

/* Reports `text` on success, and the error otherwise. */
static void report_result(const struct operation *operation, fairlock_status status,
                          const char *text) {
    if (status == FAIRLOCK_OK) report(operation, "%s", text);
    else report_error(operation, status);
}

static int hex_digit(char c) {
    return c <= '9' ? c - '0' : c - 'A' + 10;
}

/* Percent-decodes in place and returns the length. */
static size_t decode(char *text) {
    char *to = text;
    for (const char *from = text; *from != 0; from++) {
        if (*from == '%') {
            *to++ = (char)(hex_digit(from[1]) << 4 | hex_digit(from[2]));
            from += 2;
        } else {
            *to++ = *from;
        }
    }
    *to = 0;
    return (size_t)(to - text);
}

/* Percent-encodes spaces, control characters and the percent sign. */
static void encode(const char *key, size_t length, char *to) {
    for (size_t at = 0; at < length; at++) {
        unsigned char byte = (unsigned char)key[at];
        if (byte <= ' ' || byte == ASCII_DELETE || byte == '%') {
            to += sprintf(to, "%%%02X", byte);
        } else {
            *to++ = (char)byte;
        }
    }
    *to = 0;
}

/* Returns the value of an option, or NULL. It is part of the line, and may be decoded in place. */
static char *option(const struct command *command, const char *name) {
    size_t length = strlen(name);
    for (int at = FIRST_OPERAND; at < command->word_count; at++) {
        char *word = command->words[at];
        if (strncmp(word, name, length) == 0 && word[length] == '=') return word + length + 1;
    }
    return NULL;
}

/* Returns the value of a numeric option. If it is absent, returns 0, which selects the default. */
static uint64_t number(const struct command *command, const char *name) {
    const char *text = option(command, name);
    return text == NULL ? 0 : strtoull(text, NULL, 10);
}

static int has_flag(const struct command *command, const char *flag) {
    for (int at = FIRST_OPERAND; at < command->word_count; at++) {
        if (strcmp(command->words[at], flag) == 0) return 1;
    }
    return 0;
}

static int is(const struct command *command, const char *verb) {
    return strcmp(command->words[VERB], verb) == 0;
}

static int is_asynchronous(const struct command *command) {
    int acquires = is(command, "acquire") || is(command, "try") || is(command, "acquire_all");
    return acquires && has_flag(command, "cancellable");
}

static int operand_count(const struct command *command) {
    if (is(command, "open")) return 0;
    if (is(command, "attach") || is(command, "campaign") || is(command, "token")) return 2;
    if (is(command, "evict_token")) return 2;
    return 1;
}

static int is_known(const char *word, const char *const *options) {
    /* The length includes the `=` of an option, or the terminator of a flag. */
    size_t length = strcspn(word, "=") + 1;
    for (; *options != NULL; options++) {
        if (strncmp(*options, word, length) == 0) return 1;
    }
    return 0;
}

/* Returns the first word after the operands that is not an option, or NULL. */
static const char *unknown_option(const struct command *command) {
    const char *const *options = is(command, "open") ? CLIENT_OPTIONS : CALL_OPTIONS;
    for (int at = FIRST_OPERAND + operand_count(command); at < command->word_count; at++) {
        if (!is_known(command->words[at], options)) return command->words[at];
    }
    return NULL;
}

/* Finds or creates the named operation. */
static struct operation *get_operation(struct context *context, const char *name) {
    pthread_mutex_lock(&mutex);
    struct operation *found = NULL;
    for (int at = 0; at < context->operation_count; at++) {
        if (strcmp(context->operations[at].name, name) == 0) found = &context->operations[at];
    }

    if (found == NULL) {
        if (context->operation_count == MAX_OPERATIONS) abort();
        found = &context->operations[context->operation_count];
        context->operation_count++;

        found->context = context;
        found->token = fairlock_cancel_token_new();
        snprintf(found->name, sizeof found->name, "%s", name);
    }
    pthread_mutex_unlock(&mutex);
    return found;
}

/* Returns the lock that an operation has acquired, or NULL. */
static fairlock_lock *lock_of(const struct operation *operation) {
    pthread_mutex_lock(&mutex);
    fairlock_lock *lock = operation->lock;
    pthread_mutex_unlock(&mutex);
    return lock;
}

static void on_lost(void *operation, fairlock_lost_reason reason) {
    report(operation, "lost %s", fairlock_lost_reason_string(reason));
}

static void on_log(void *data, const fairlock_log_record *record) {
    const struct context *context = data;
    if (record->key != NULL && strcmp(record->key, context->log_key) == 0)
        print_line("%s log %s %s\n", context->run_id, record->event, record->message);
}

/* Stores and reports the result of an acquire, whether it blocked or used this as its callback. */
static void acquired(void *data, fairlock_status status, fairlock_lock *lock) {
    struct operation *operation = data;
    if (status == FAIRLOCK_WOULD_BLOCK) {
        report(operation, "none");
        return;
    }
    if (status != FAIRLOCK_OK) {
        report_error(operation, status);
        return;
    }

    size_t length;
    const char *key = fairlock_lock_key(lock, &length);
    char encoded[ENCODED_SIZE];
    encode(key, length, encoded);
    uint64_t token = fairlock_lock_token(lock);

    pthread_mutex_lock(&mutex);
    operation->lock = lock;
    pthread_mutex_unlock(&mutex);
    report(operation, "granted %s %" PRIu64, encoded, token);
}

/* Reports an asynchronous call that failed to start, because its callback will not run. */
static void started(const struct operation *operation, fairlock_status status) {
    if (status != FAIRLOCK_OK) report_error(operation, status);
}

/* Decodes the command's value in place, so call this only once. */
static fairlock_options lock_options(struct command *command) {
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = number(command, "lease");
    options.wait_ms = number(command, "wait");
    options.max_hold_ms = number(command, "max_hold");
    options.keep_alive = has_flag(command, "keep_alive");
    options.min_hold_ms = number(command, "min_hold");
    options.release_after_disconnect_ms = number(command, "release_after_disconnect");
    options.shared = has_flag(command, "shared");
    options.limit = number(command, "limit");
    options.weight = number(command, "weight");

    if (option(command, "deadline") != NULL)
        options.deadline_ms = fairlock_now_ms() + number(command, "deadline");

    char *value = option(command, "value");
    if (value != NULL) options.value_length = decode(value);
    options.value = value;

    options.on_lost = on_lost;
    options.on_lost_data = command->operation;
    return options;
}

/* Executes `acquire` or `try`. */
static void acquire(struct command *command) {
    fairlock_client *client = command->context->client;
    struct operation *operation = command->operation;
    fairlock_options options = lock_options(command);
    char *key = command->words[FIRST_OPERAND];
    size_t length = decode(key);
    int is_try = is(command, "try");

    fairlock_status status;
    if (is_asynchronous(command)) {
        if (is_try)
            status = fairlock_try_acquire_async(client, key, length, &options, acquired, operation);
        else
            status = fairlock_acquire_async(client, key, length, &options, acquired, operation);
        started(operation, status);
    } else {
        fairlock_lock *lock = NULL;
        if (is_try) status = fairlock_try_acquire(client, key, length, &options, &lock);
        else status = fairlock_acquire(client, key, length, &options, &lock);
        acquired(operation, status, lock);
    }
}

static void acquire_all(struct command *command) {
    fairlock_client *client = command->context->client;
    struct operation *operation = command->operation;
    fairlock_options options = lock_options(command);
    int asynchronous = is_asynchronous(command);

    char *list = command->words[FIRST_OPERAND];
    decode(list);
    const char *keys[MAX_KEYS];
    size_t count = 0;
    char *rest = NULL;
    for (char *key = strtok_r(list, ",", &rest); key != NULL; key = strtok_r(NULL, ",", &rest)) {
        if (count == MAX_KEYS) abort();
        keys[count++] = key;
    }

    if (asynchronous) {
        fairlock_status status =
            fairlock_acquire_all_async(client, keys, NULL, count, &options, acquired, operation);
        started(operation, status);
    } else {
        fairlock_lock *lock = NULL;
        fairlock_status status = fairlock_acquire_all(client, keys, NULL, count, &options, &lock);
        acquired(operation, status, lock);
    }
}

static void attach(struct command *command) {
    fairlock_client *client = command->context->client;
    fairlock_options options = lock_options(command);
    char *key = command->words[FIRST_OPERAND];
    size_t length = decode(key);
    uint64_t token = strtoull(command->words[SECOND_OPERAND], NULL, 10);

    fairlock_lock *lock = NULL;
    fairlock_status status = fairlock_attach(client, key, length, token, &options, &lock);
    acquired(command->operation, status, lock);
}

static void campaign(struct command *command) {
    fairlock_client *client = command->context->client;
    struct operation *operation = command->operation;
    fairlock_options options = lock_options(command);
    char *key = command->words[FIRST_OPERAND];
    size_t key_length = decode(key);
    char *value = command->words[SECOND_OPERAND];
    size_t value_length = decode(value);

    fairlock_status status = fairlock_campaign_async(client, key, key_length, value, value_length,
                                                     &options, acquired, operation);
    started(operation, status);
}

static void report_leader(const struct operation *operation, const fairlock_leader *leader) {
    if (leader == NULL) {
        report(operation, "leader none");
        return;
    }

    char encoded[ENCODED_SIZE];
    encode(leader->value, leader->value_length, encoded);
    report(operation, "leader %" PRIu64 " %s", leader->token, encoded);
}

/* Reports the leader and, for `observe`, each change until a call fails. */
static void observe(const struct command *command) {
    fairlock_client *client = command->context->client;
    const char *key = command->words[FIRST_OPERAND];

    fairlock_result *result;
    fairlock_status status = fairlock_get_leader(client, key, FAIRLOCK_NUL_TERMINATED, &result);
    while (status == FAIRLOCK_OK) {
        const fairlock_leader *leader = fairlock_result_leader(result);
        uint64_t token = leader != NULL ? leader->token : 0;
        report_leader(command->operation, leader);
        fairlock_result_free(result);

        if (is(command, "leader")) return;
        status = fairlock_observe(client, key, FAIRLOCK_NUL_TERMINATED, token, &result);
    }
    report_error(command->operation, status);
}

static void query_locked(const struct command *command) {
    fairlock_client *client = command->context->client;
    const char *key = command->words[FIRST_OPERAND];

    int locked = 0;
    fairlock_status status = fairlock_locked(client, key, FAIRLOCK_NUL_TERMINATED, &locked);
    report_result(command->operation, status, locked ? "locked true" : "locked false");
}

static void evict(const struct command *command) {
    fairlock_client *client = command->context->client;
    const char *key = command->words[FIRST_OPERAND];
    uint64_t token = 0;
    if (is(command, "evict_token")) token = strtoull(command->words[SECOND_OPERAND], NULL, 10);

    int held = 0;
    fairlock_status status = fairlock_evict(client, key, FAIRLOCK_NUL_TERMINATED, token, &held);
    report_result(command->operation, status, held ? "evicted true" : "evicted false");
}

static void force_release(const struct command *command) {
    fairlock_client *client = command->context->client;
    const char *key = command->words[FIRST_OPERAND];

    int held = 0;
    fairlock_status status = fairlock_force_release(client, key, FAIRLOCK_NUL_TERMINATED, &held);
    report_result(command->operation, status, held ? "released true" : "released false");
}

static void open_client(struct command *command) {
    struct context *context = command->context;
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;

    char *name = option(command, "name");
    char *secret = option(command, "secret");
    if (name != NULL) decode(name);
    if (secret != NULL) decode(secret);
    options.name = name;
    options.secret = secret;
    options.ca_file = option(command, "ca_file");
    options.key_namespace = option(command, "namespace");

    options.connect_timeout_ms = number(command, "connect_timeout");
    options.retry_for_ms = (int64_t)number(command, "retry_for");
    /* An explicit zero must not select the default. */
    if (option(command, "retry_for") != NULL && options.retry_for_ms == 0)
        options.retry_for_ms = FAIRLOCK_NO_RETRY;

    const char *redirects = option(command, "follow_redirects");
    if (redirects != NULL && strcmp(redirects, "listed") == 0)
        options.follow_redirects = FAIRLOCK_FOLLOW_LISTED;

    const char *log_key = option(command, "log");
    if (log_key != NULL) {
        snprintf(context->log_key, sizeof context->log_key, "%s", log_key);
        options.on_log = on_log;
        options.on_log_data = context;
    }

    const char *prefix = option(command, "url_prefix");
    if (prefix == NULL) prefix = "";
    char servers[SERVERS_SIZE];
    snprintf(servers, sizeof servers, "%s%s", prefix, option(command, "servers"));

    fairlock_status status = fairlock_client_open(servers, &options, &context->client);
    report_result(command->operation, status, "open");
}

static void close_client(const struct command *command) {
    pthread_mutex_lock(&mutex);
    fairlock_client *client = command->context->client;
    command->context->client = NULL;
    pthread_mutex_unlock(&mutex);

    fairlock_client_close(client);
    report(command->operation, "closed");
}

/*
 * A release or detach frees its handle, but later commands may still use the lock. These two
 * functions therefore pass a new reference.
 */
static fairlock_status release(fairlock_lock *lock) {
    return fairlock_release(fairlock_lock_retain(lock));
}

static uint64_t detach(fairlock_lock *lock) {
    return fairlock_lock_detach(fairlock_lock_retain(lock));
}

/* Executes a command whose first operand is the operation that acquired a lock. */
static void execute_on_lock(const struct command *command) {
    const struct operation *operation = command->operation;
    const struct operation *owner = get_operation(command->context, command->words[FIRST_OPERAND]);
    fairlock_lock *lock = lock_of(owner);

    if (is(command, "check")) {
        report_result(operation, fairlock_lock_check(lock), "passed");
    } else if (is(command, "fence")) {
        fairlock_fence_sql *sql = NULL;
        report_result(operation, fairlock_lock_fence_sql(lock, "sqlite", &sql), "passed");
        fairlock_fence_sql_free(sql);
    } else if (is(command, "detach")) {
        uint64_t token = detach(lock);
        report(operation, "token %" PRIu64, token);
    } else if (is(command, "token")) {
        const char *key = command->words[SECOND_OPERAND];
        uint64_t token = fairlock_lock_token_for(lock, key, FAIRLOCK_NUL_TERMINATED);
        report(operation, "token %" PRIu64, token);
    } else if (is(command, "release")) {
        fairlock_status status = release(lock);
        if (status == FAIRLOCK_LOCK_LOST) report(operation, "released false");
        else report_result(operation, status, "released true");
    } else if (is(command, "renew")) {
        fairlock_status status = fairlock_lock_renew(lock, number(command, "lease"));
        report_result(operation, status, "renewed");
    } else if (is(command, "wait_lost")) {
        const uint64_t no_limit = 0;
        fairlock_lost_reason reason = FAIRLOCK_LOST_RELEASED;
        fairlock_status status = fairlock_lock_wait_lost(lock, no_limit, &reason);
        if (status != FAIRLOCK_OK) report_error(operation, status);
        else report(operation, "ended %s", fairlock_lost_reason_string(reason));
    } else if (is(command, "remaining")) {
        uint64_t remaining = fairlock_lock_remaining_ms(lock);
        report(operation, "remaining %" PRIu64, remaining);
    } else if (is(command, "held")) {
        report(operation, "held %s", fairlock_lock_held(lock) ? "true" : "false");
    } else if (is(command, "exit_scope")) {
        fairlock_status status = release(lock);
        report_result(operation, status, "exited");
    } else if (is(command, "fail_scope")) {
        /* C has no scopes. Cleanup code ignores the release status and keeps the first error. */
        release(lock);
        report(operation, "error scope");
    } else {
        report(operation, "unknown verb");
    }
}

/* Executes one command. May block. */
static void execute(struct command *command) {
    fairlock_use_cancel_token(command->operation->token);

    const char *unknown = unknown_option(command);
    if (unknown != NULL) {
        report(command->operation, "unknown option %s", unknown);
        return;
    }

    if (is(command, "open")) open_client(command);
    else if (is(command, "acquire") || is(command, "try")) acquire(command);
    else if (is(command, "acquire_all")) acquire_all(command);
    else if (is(command, "attach")) attach(command);
    else if (is(command, "campaign")) campaign(command);
    else if (is(command, "leader") || is(command, "observe")) observe(command);
    else if (is(command, "locked")) query_locked(command);
    else if (is(command, "evict") || is(command, "evict_token")) evict(command);
    else if (is(command, "force_release")) force_release(command);
    else if (is(command, "close")) close_client(command);
    else execute_on_lock(command);
}

static void free_command(struct command *command) {
    free(command->line);
    free(command);
}

static void spawn(void *(*function)(void *), void *data) {
    pthread_t thread;
    int error = pthread_create(&thread, NULL, function, data);
    if (error != 0) abort();
    pthread_detach(thread);
}

static void *execute_on_thread(void *data) {
    struct command *command = data;
    struct context *context = command->context;
    execute(command);
    free_command(command);

    pthread_mutex_lock(&mutex);
    context->threads--;
    pthread_mutex_unlock(&mutex);
    return NULL;
}

/* Starts or cancels an operation. Takes ownership of the command. */
static void start(struct command *command) {
    struct context *context = command->context;
    command->operation = get_operation(context, command->words[OPERATION]);

    if (is(command, "cancel")) {
        fairlock_cancel(command->operation->token);
        free_command(command);
    } else if (is(command, "open") || is_asynchronous(command)) {
        execute(command);
        free_command(command);
    } else {
        pthread_mutex_lock(&mutex);
        context->threads++;
        pthread_mutex_unlock(&mutex);
        spawn(execute_on_thread, command);
    }
}

static void *close_on_thread(void *client) {
    fairlock_client_close(client);
    return NULL;
}

/* Ends a run. The context is leaked on purpose: in-flight operations still refer to it. */
static void end(struct context *context) {
    /* Closing frees the client, so it is leaked too if a thread is still using it. */
    pthread_mutex_lock(&mutex);
    fairlock_client *client = context->threads == 0 ? context->client : NULL;
    context->client = NULL;
    pthread_mutex_unlock(&mutex);

    /* A client stops reconnecting once it is closed and holds no lock. */
    for (int at = 0; at < context->operation_count; at++) {
        fairlock_lock *lock = lock_of(&context->operations[at]);
        if (lock != NULL) detach(lock);
    }

    /* Closing can block for a second, so use a thread. */
    if (client != NULL) spawn(close_on_thread, client);
}

/* Finds the context of a run, or creates it. Only the main thread calls this. */
static struct context *get_context(const char *run_id) {
    static struct context *contexts;
    for (struct context *context = contexts; context != NULL; context = context->next) {
        if (strcmp(context->run_id, run_id) == 0) return context;
    }

    struct context *context = calloc(1, sizeof *context);
    snprintf(context->run_id, sizeof context->run_id, "%s", run_id);
    context->next = contexts;
    contexts = context;
    return context;
}

/* Returns a new command, with its own copy of the line. */
static struct command *parse(const char *line) {
    struct command *command = calloc(1, sizeof *command);
    command->line = strdup(line);

    char *rest = NULL;
    const char *run_id = strtok_r(command->line, " \n", &rest);
    command->context = get_context(run_id);

    char *word = strtok_r(NULL, " \n", &rest);
    while (word != NULL) {
        if (command->word_count == MAX_WORDS) abort();
        command->words[command->word_count++] = word;
        word = strtok_r(NULL, " \n", &rest);
    }
    return command;
}

int main(void) {
    print_line("ready\n");

    char *line = NULL;
    size_t size = 0;
    while (getline(&line, &size, stdin) > 0) {
        struct command *command = parse(line);
        if (is(command, "exit")) exit(0);

        if (is(command, "end")) {
            end(command->context);
            free_command(command);
        } else {
            start(command);
        }
    }

    free(line);
    return 0;
}
