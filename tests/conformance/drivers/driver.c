/*
 * The C conformance driver. See ../README.md for the commands.
 *
 * Each call blocks its own thread. Acquires marked `cancellable` use the callback API instead,
 * because they must have started before the next command runs.
 */
#define _POSIX_C_SOURCE 200809L

#include <fairlock.h>

#include <inttypes.h>
#include <limits.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
    MAX_OPERATIONS = 32,
    MAX_WORDS = 24,
    /* A key or value has at most 512 bytes, and an escape has three. */
    ENCODED_SIZE = 3 * 512 + 1,
    /* Adds room for a word and a token. */
    RESULT_SIZE = ENCODED_SIZE + 40
};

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
    char name[8];
    fairlock_lock *lock;
    fairlock_cancel_token *token;
};

/* The state of one scenario run. */
struct context {
    char run_id[24];
    /* The key whose warnings are reported. */
    char log_key[24];
    fairlock_client *client;
    /* The number of threads that are using the client. */
    int blocking;
    struct operation operations[MAX_OPERATIONS];
    int count;
    struct context *next;
};

/* A parsed `run_id verb op argument...` line. `words` point into `line`. */
struct command {
    struct context *context;
    struct operation *operation;
    char *line;
    char *words[MAX_WORDS];
    int count;
};

static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;

static void report(const struct operation *operation, const char *text) {
    /*
     * One write to a pipe is atomic. This avoids stdio, because exit() flushes a stream without
     * locking it, and so repeats a line that another thread is writing.
     */
    char line[PIPE_BUF];
    int length = snprintf(line, sizeof line, "%s %s %s\n", operation->context->run_id, operation->name, text);
    if (length >= PIPE_BUF || write(STDOUT_FILENO, line, (size_t)length) != length) abort();
}

static void report_status(const struct operation *operation, fairlock_status status) {
    char text[128];
    switch (status) {
    case FAIRLOCK_WAIT_TIMEOUT: {
        const fairlock_held_lock *holder = fairlock_last_holder();
        if (holder)
            snprintf(text, sizeof text, "error wait_timeout %s %s %" PRIu64 " %" PRIu64, holder->key, holder->name,
                     holder->age_ms, fairlock_last_position());
        report(operation, holder ? text : "error wait_timeout");
        return;
    }
    case FAIRLOCK_CONNECTION_FAILED: report(operation, "error connection_failed"); return;
    case FAIRLOCK_INVALID_ARGUMENT: report(operation, "error invalid_argument"); return;
    case FAIRLOCK_REFUSED:
        snprintf(text, sizeof text, "error refused %s", fairlock_last_code());
        report(operation, text);
        return;
    case FAIRLOCK_LOCK_LOST:
        snprintf(text, sizeof text, "error lock_lost %s", fairlock_lost_reason_string(fairlock_last_lost_reason()));
        report(operation, text);
        return;
    case FAIRLOCK_RELEASE_UNCONFIRMED: report(operation, "error release_unconfirmed"); return;
    case FAIRLOCK_CLOSED: report(operation, "error closed"); return;
    case FAIRLOCK_FORKED: report(operation, "error forked"); return;
    case FAIRLOCK_CANCELLED: report(operation, "error cancelled"); return;
    default:
        snprintf(text, sizeof text, "error %s", fairlock_status_string(status));
        report(operation, text);
    }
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
        if (byte <= 0x20 || byte == 0x7F || byte == '%') {
            to += sprintf(to, "%%%02X", byte);
        } else {
            *to++ = (char)byte;
        }
    }
    *to = 0;
}

static const char *option(const struct command *command, const char *name) {
    size_t length = strlen(name);
    for (int at = 2; at < command->count; at++) {
        const char *word = command->words[at];
        if (strncmp(word, name, length) == 0 && word[length] == '=') return word + length + 1;
    }
    return NULL;
}

static uint64_t milliseconds(const struct command *command, const char *name, uint64_t fallback) {
    const char *text = option(command, name);
    return text == NULL ? fallback : strtoull(text, NULL, 10);
}

static int has_flag(const struct command *command, const char *flag) {
    for (int at = 2; at < command->count; at++) {
        if (strcmp(command->words[at], flag) == 0) return 1;
    }
    return 0;
}

/* Finds or creates the named operation. */
static struct operation *get_operation(struct context *context, const char *name) {
    pthread_mutex_lock(&mutex);
    struct operation *found = NULL;
    for (int at = 0; at < context->count; at++) {
        if (strcmp(context->operations[at].name, name) == 0) found = &context->operations[at];
    }

    if (found == NULL && context->count < MAX_OPERATIONS) {
        found = &context->operations[context->count++];
        found->context = context;
        found->token = fairlock_cancel_token_new();
        snprintf(found->name, sizeof found->name, "%s", name);
    }
    pthread_mutex_unlock(&mutex);
    return found;
}

static void on_lost(void *data, fairlock_lost_reason reason) {
    char text[32];
    snprintf(text, sizeof text, "lost %s", fairlock_lost_reason_string(reason));
    report(data, text);
}

static void acquired(void *data, fairlock_status status, fairlock_lock *lock) {
    struct operation *operation = data;
    if (status == FAIRLOCK_WOULD_BLOCK) {
        report(operation, "none");
    } else if (status != FAIRLOCK_OK) {
        report_status(operation, status);
    } else {
        size_t length;
        const char *key = fairlock_lock_key(lock, &length);
        char encoded[ENCODED_SIZE];
        char text[RESULT_SIZE];
        encode(key, length, encoded);
        snprintf(text, sizeof text, "granted %s %llu", encoded, (unsigned long long)fairlock_lock_token(lock));

        pthread_mutex_lock(&mutex);
        operation->lock = lock;
        pthread_mutex_unlock(&mutex);
        report(operation, text);
    }
}

static void released(struct operation *operation, fairlock_status status) {
    if (status == FAIRLOCK_OK) report(operation, "released true");
    else if (status == FAIRLOCK_LOCK_LOST) report(operation, "released false");
    else report_status(operation, status);
}

/* Returns the lock that the command refers to. */
static fairlock_lock *get_lock(const struct command *command) {
    struct operation *owner = get_operation(command->context, command->words[2]);
    pthread_mutex_lock(&mutex);
    fairlock_lock *lock = owner->lock;
    pthread_mutex_unlock(&mutex);
    return lock;
}

/* Like get_lock(), but adds a reference, for a call that consumes one. */
static fairlock_lock *retain_lock(const struct command *command) {
    return fairlock_lock_retain(get_lock(command));
}

static int is(const struct command *command, const char *verb) {
    return strcmp(command->words[0], verb) == 0;
}

static int operand_count(const struct command *command) {
    if (is(command, "open")) return 0;
    if (is(command, "attach") || is(command, "campaign") || is(command, "token")) return 2;
    return 1;
}

/* Returns the first word after the operands that is not an option, or NULL. */
static const char *unknown_option(const struct command *command) {
    for (int at = 2 + operand_count(command); at < command->count; at++) {
        const char *word = command->words[at];
        const char *const *known = is(command, "open") ? CLIENT_OPTIONS : CALL_OPTIONS;
        /* The length includes the `=` of an option, or the terminator of a flag. */
        while (*known != NULL && strncmp(*known, word, strcspn(word, "=") + 1) != 0) known++;
        if (*known == NULL) return word;
    }
    return NULL;
}

static int is_asynchronous(const struct command *command) {
    return has_flag(command, "cancellable") && (is(command, "acquire") || is(command, "try") || is(command, "acquire_all"));
}

/* Reports `text` on success, and the error otherwise. */
static void report_result(const struct operation *operation, fairlock_status status, const char *text) {
    if (status == FAIRLOCK_OK) report(operation, text);
    else report_status(operation, status);
}

/* Reports the leader and, for `observe`, each change until a call fails. */
static void observe(const struct command *command) {
    fairlock_client *client = command->context->client;
    fairlock_result *result;
    fairlock_status status = fairlock_get_leader(client, command->words[2], FAIRLOCK_NUL_TERMINATED, &result);
    while (status == FAIRLOCK_OK) {
        char encoded[ENCODED_SIZE];
        char text[RESULT_SIZE] = "leader none";
        const fairlock_leader *leader = fairlock_result_leader(result);
        uint64_t token = leader != NULL ? leader->token : 0;
        if (leader != NULL) {
            encode(leader->value, leader->value_length, encoded);
            snprintf(text, sizeof text, "leader %llu %s", (unsigned long long)token, encoded);
        }
        fairlock_result_free(result);

        report(command->operation, text);
        if (is(command, "leader")) return;
        status = fairlock_observe(client, command->words[2], FAIRLOCK_NUL_TERMINATED, token, &result);
    }
    report_status(command->operation, status);
}

static fairlock_options lock_options(const struct command *command) {
    fairlock_options options = FAIRLOCK_OPTIONS_INIT;
    options.lease_ms = milliseconds(command, "lease", 0);
    options.wait_ms = milliseconds(command, "wait", 0);
    options.max_hold_ms = milliseconds(command, "max_hold", 0);
    options.keep_alive = has_flag(command, "keep_alive");
    options.min_hold_ms = milliseconds(command, "min_hold", 0);
    options.release_after_disconnect_ms = milliseconds(command, "release_after_disconnect", 0);
    options.shared = has_flag(command, "shared");

    if (option(command, "limit") != NULL) options.limit = strtoull(option(command, "limit"), NULL, 10);
    if (option(command, "weight") != NULL) options.weight = strtoull(option(command, "weight"), NULL, 10);
    if (option(command, "deadline") != NULL) options.deadline_ms = fairlock_now_ms() + milliseconds(command, "deadline", 0);

    char *note = (char *)option(command, "value");
    if (note != NULL) options.value_length = decode(note);
    options.value = note;

    options.on_lost = on_lost;
    options.on_lost_data = command->operation;
    return options;
}

static void acquire(struct command *command) {
    struct operation *operation = command->operation;
    fairlock_options options = lock_options(command);
    int is_try = is(command, "try");
    int cancellable = is_asynchronous(command);
    char *key = command->words[2];
    size_t length = decode(key);
    fairlock_client *client = command->context->client;

    fairlock_lock *lock = NULL;
    fairlock_status status;
    if (is(command, "acquire_all")) {
        const char *keys[MAX_WORDS];
        size_t count = 0;
        char *rest = NULL;
        for (char *word = strtok_r(key, ",", &rest); word != NULL; word = strtok_r(NULL, ",", &rest)) {
            keys[count++] = word;
        }

        if (cancellable) {
            fairlock_acquire_all_async(client, keys, NULL, count, &options, acquired, operation);
            return;
        }
        status = fairlock_acquire_all(client, keys, NULL, count, &options, &lock);
    } else if (is(command, "attach")) {
        uint64_t token = strtoull(command->words[3], NULL, 10);
        status = fairlock_attach(client, key, length, token, &options, &lock);
    } else if (is(command, "campaign")) {
        char *value = command->words[3];
        size_t value_length = decode(value);
        fairlock_campaign_async(client, key, length, value, value_length, &options, acquired, operation);
        return;
    } else if (cancellable) {
        status = is_try ? fairlock_try_acquire_async(client, key, length, &options, acquired, operation)
                        : fairlock_acquire_async(client, key, length, &options, acquired, operation);
        if (status != FAIRLOCK_OK) report_status(operation, status);
        return;
    } else if (is_try) {
        status = fairlock_try_acquire(client, key, length, &options, &lock);
    } else {
        status = fairlock_acquire(client, key, length, &options, &lock);
    }
    acquired(operation, status, lock);
}

static void report_log(void *data, const fairlock_log_record *record) {
    const struct context *context = data;
    if (record->key != NULL && strcmp(record->key, context->log_key) == 0)
        printf("%s log %s %s\n", context->run_id, record->event, record->message);
}

static void open_client(struct command *command) {
    fairlock_client_options options = FAIRLOCK_CLIENT_OPTIONS_INIT;

    char *name = (char *)option(command, "name");
    char *secret = (char *)option(command, "secret");
    if (name != NULL) decode(name);
    if (secret != NULL) decode(secret);
    options.name = name;
    options.secret = secret;
    options.ca_file = option(command, "ca_file");

    options.connect_timeout_ms = milliseconds(command, "connect_timeout", 0);
    options.retry_for_ms = (int64_t)milliseconds(command, "retry_for", 0);
    if (option(command, "retry_for") != NULL && options.retry_for_ms == 0) options.retry_for_ms = FAIRLOCK_NO_RETRY;
    const char *redirects = option(command, "follow_redirects");
    if (redirects != NULL && strcmp(redirects, "listed") == 0) options.follow_redirects = FAIRLOCK_FOLLOW_LISTED;
    options.key_namespace = option(command, "namespace");

    const char *log_key = option(command, "log");
    if (log_key != NULL) {
        snprintf(command->context->log_key, sizeof command->context->log_key, "%s", log_key);
        options.on_log = report_log;
        options.on_log_data = command->context;
    }

    const char *prefix = option(command, "url_prefix");
    char servers[1024];
    snprintf(servers, sizeof servers, "%s%s", prefix != NULL ? prefix : "", option(command, "servers"));
    fairlock_status status = fairlock_client_open(servers, &options, &command->context->client);
    report_result(command->operation, status, "open");
}

static void report_token(const struct operation *operation, uint64_t token) {
    char text[32];
    snprintf(text, sizeof text, "token %" PRIu64, token);
    report(operation, text);
}

/* Executes one command. May block. */
static void execute(struct command *command) {
    struct operation *operation = command->operation;
    char text[64];
    fairlock_use_cancel_token(operation->token);

    const char *unknown = unknown_option(command);
    if (unknown != NULL) {
        snprintf(text, sizeof text, "unknown option %s", unknown);
        report(operation, text);
    } else if (is(command, "open")) {
        open_client(command);
    } else if (is(command, "acquire") || is(command, "try") || is(command, "acquire_all") || is(command, "attach") ||
               is(command, "campaign")) {
        acquire(command);
    } else if (is(command, "leader") || is(command, "observe")) {
        observe(command);
    } else if (is(command, "check")) {
        report_result(operation, fairlock_lock_check(get_lock(command)), "passed");
    } else if (is(command, "detach")) {
        report_token(operation, fairlock_lock_detach(retain_lock(command)));
    } else if (is(command, "token")) {
        const char *key = command->words[3];
        report_token(operation, fairlock_lock_token_for(get_lock(command), key, FAIRLOCK_NUL_TERMINATED));
    } else if (is(command, "locked")) {
        int locked = 0;
        fairlock_status status =
            fairlock_locked(command->context->client, command->words[2], FAIRLOCK_NUL_TERMINATED, &locked);
        report_result(operation, status, locked ? "locked true" : "locked false");
    } else if (is(command, "force_release")) {
        int was_held = 0;
        fairlock_status status =
            fairlock_force_release(command->context->client, command->words[2], FAIRLOCK_NUL_TERMINATED, &was_held);
        report_result(operation, status, was_held ? "released true" : "released false");
    } else if (is(command, "release")) {
        released(operation, fairlock_release(retain_lock(command)));
    } else if (is(command, "renew")) {
        fairlock_status status = fairlock_lock_renew(get_lock(command), milliseconds(command, "lease", 0));
        report_result(operation, status, "renewed");
    } else if (is(command, "wait_lost")) {
        fairlock_lost_reason reason = FAIRLOCK_LOST_RELEASED;
        fairlock_status status = fairlock_lock_wait_lost(get_lock(command), 0, &reason);
        snprintf(text, sizeof text, "ended %s", fairlock_lost_reason_string(reason));
        report_result(operation, status, text);
    } else if (is(command, "remaining")) {
        uint64_t remaining = fairlock_lock_remaining_ms(get_lock(command));
        snprintf(text, sizeof text, "remaining %llu", (unsigned long long)remaining);
        report(operation, text);
    } else if (is(command, "held")) {
        report(operation, fairlock_lock_held(get_lock(command)) ? "held true" : "held false");
    } else if (is(command, "exit_scope")) {
        report_result(operation, fairlock_release(retain_lock(command)), "exited");
    } else if (is(command, "fail_scope")) {
        /* C has no scopes. Cleanup code ignores the release status and keeps the first error. */
        fairlock_release(retain_lock(command));
        report(operation, "error scope");
    } else if (is(command, "close")) {
        pthread_mutex_lock(&mutex);
        fairlock_client *client = command->context->client;
        command->context->client = NULL;
        pthread_mutex_unlock(&mutex);
        fairlock_client_close(client);
        report(operation, "closed");
    } else {
        report(operation, "unknown verb");
    }
}

static void *execute_on_thread(void *data) {
    struct command *command = data;
    struct context *context = command->context;
    execute(command);
    free(command->line);
    free(command);

    pthread_mutex_lock(&mutex);
    context->blocking--;
    pthread_mutex_unlock(&mutex);
    return NULL;
}

static void *close_on_thread(void *client) {
    fairlock_client_close(client);
    return NULL;
}

static void end(struct context *context) {
    /* The context is leaked on purpose: in-flight operations still refer to it. */
    pthread_mutex_lock(&mutex);
    fairlock_client *client = context->blocking == 0 ? context->client : NULL;
    context->client = NULL;
    pthread_mutex_unlock(&mutex);

    /* A client stops reconnecting once it is closed and holds no lock. */
    for (int at = 0; at < context->count; at++) {
        pthread_mutex_lock(&mutex);
        fairlock_lock *lock = context->operations[at].lock;
        pthread_mutex_unlock(&mutex);
        if (lock != NULL) fairlock_lock_detach(fairlock_lock_retain(lock));
    }

    /* Closing can block for a second, so use a thread. */
    pthread_t thread;
    if (client != NULL && pthread_create(&thread, NULL, close_on_thread, client) == 0) pthread_detach(thread);
}

/* Splits a copy of the line into the command's words, and returns its run ID. */
static const char *parse(const char *line, struct command *command) {
    command->line = strdup(line);
    char *rest = NULL;
    const char *run_id = strtok_r(command->line, " \n", &rest);

    char *word = strtok_r(NULL, " \n", &rest);
    while (word != NULL && command->count < MAX_WORDS) {
        command->words[command->count++] = word;
        word = strtok_r(NULL, " \n", &rest);
    }
    return run_id;
}

/* Finds the context of a run in the list, or adds one. */
static struct context *get_context(struct context **contexts, const char *run_id) {
    for (struct context *context = *contexts; context != NULL; context = context->next) {
        if (strcmp(context->run_id, run_id) == 0) return context;
    }

    struct context *context = calloc(1, sizeof *context);
    snprintf(context->run_id, sizeof context->run_id, "%s", run_id);
    context->next = *contexts;
    *contexts = context;
    return context;
}

int main(void) {
    setvbuf(stdout, NULL, _IOLBF, 1 << 16);
    puts("ready");

    struct context *contexts = NULL;
    char *line = NULL;
    size_t size = 0;
    while (getline(&line, &size, stdin) > 0) {
        struct command *command = calloc(1, sizeof *command);
        const char *run_id = parse(line, command);
        struct context *context = get_context(&contexts, run_id);
        command->context = context;

        if (is(command, "exit")) exit(0);
        if (is(command, "end")) {
            end(context);
        } else {
            command->operation = get_operation(context, command->words[1]);
        }

        /* A command that may block gets a thread, which also frees it. */
        int blocks =
            !is(command, "end") && !is(command, "cancel") && !is(command, "open") && !is_asynchronous(command);
        pthread_mutex_lock(&mutex);
        context->blocking += blocks;
        pthread_mutex_unlock(&mutex);
        pthread_t thread;
        if (blocks && pthread_create(&thread, NULL, execute_on_thread, command) == 0) {
            pthread_detach(thread);
            continue;
        }

        if (is(command, "cancel")) fairlock_cancel(command->operation->token);
        else if (!is(command, "end")) execute(command);
        free(command->line);
        free(command);
    }

    free(line);
    return 0;
}
