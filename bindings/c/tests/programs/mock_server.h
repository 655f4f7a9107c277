/* A mock server whose replies are written by the test. */

#ifndef MOCK_SERVER_H
#define MOCK_SERVER_H

#include "support.h"

#include <arpa/inet.h>
#include <netinet/in.h>
#include <poll.h>
#include <signal.h>
#include <sys/socket.h>

enum { MOCK_MAX_CONNECTIONS = 16, MOCK_MAX_LINE = 4096 };

/* The indexes of the polled descriptors. */
enum {
    MOCK_STOP,
    MOCK_LISTENER,
    MOCK_FIRST_CONNECTION,
    MOCK_MAX_POLLED = MOCK_FIRST_CONNECTION + MOCK_MAX_CONNECTIONS
};

/* Replies to one request. `tag` includes its '#', or is empty. */
typedef void (*mock_handler)(FILE *out, char op, const char *key, const char *tag);

struct mock_server {
    mock_handler handler;
    char address[32];
    int listener;
    /* A pipe. Writing to it stops the thread. */
    int stop[2];
    pthread_t thread;
};

/* Answers a hello or a ping, and passes any other request to the handler. Modifies `line`. */
static inline void mock_handle_line(struct mock_server *server, FILE *out, char *line)
{
    char *key = strchr(line, ' ');
    char *tag = strrchr(line, '#');
    char no_tag[] = "";
    if (tag != NULL && tag > line)
        tag[-1] = '\0';
    else
        tag = no_tag;

    if (line[0] == 'H') {
        fprintf(out, "H 1 role=active node=%s active=%s peers=%s server=mock\n", server->address,
                server->address, server->address);
    } else if (line[0] == 'P') {
        fprintf(out, "P%s%s\n", *tag ? " " : "", tag);
    } else if (key != NULL) {
        char *end = strchr(key + 1, ' ');
        if (end != NULL)
            *end = '\0';
        server->handler(out, line[0], key + 1, tag);
    }
    fflush(out);
}

/* Blocks SIGPIPE on this thread only, so that it stays fatal for the code under test. */
static inline void mock_block_sigpipe(void)
{
    sigset_t sigpipe;
    sigemptyset(&sigpipe);
    sigaddset(&sigpipe, SIGPIPE);
    pthread_sigmask(SIG_BLOCK, &sigpipe, NULL);
}

static inline void *mock_run(void *data)
{
    struct mock_server *server = data;
    mock_block_sigpipe();

    struct pollfd polled[MOCK_MAX_POLLED];
    FILE *in[MOCK_MAX_POLLED];
    FILE *out[MOCK_MAX_POLLED];
    nfds_t count = MOCK_FIRST_CONNECTION;
    polled[MOCK_STOP] = (struct pollfd){.fd = server->stop[0], .events = POLLIN};
    polled[MOCK_LISTENER] = (struct pollfd){.fd = server->listener, .events = POLLIN};

    for (;;) {
        CHECK(poll(polled, count, -1) > 0 || errno == EINTR);
        if (polled[MOCK_STOP].revents != 0)
            break;

        if (polled[MOCK_LISTENER].revents != 0 && count < MOCK_MAX_POLLED) {
            int connection = accept(server->listener, NULL, NULL);
            CHECK(connection >= 0);

            polled[count] = (struct pollfd){.fd = connection, .events = POLLIN};
            in[count] = fdopen(connection, "r");
            out[count] = fdopen(dup(connection), "w");
            /* poll() would not report a line that is waiting in the stream's buffer. */
            setvbuf(in[count], NULL, _IONBF, 0);
            count += 1;
        }

        for (nfds_t i = MOCK_FIRST_CONNECTION; i < count; i++) {
            if (polled[i].revents == 0)
                continue;

            char line[MOCK_MAX_LINE];
            if (fgets(line, sizeof line, in[i]) == NULL) {
                polled[i].fd = -1; /* poll() ignores negative descriptors. */
                polled[i].revents = 0;
                continue;
            }

            line[strcspn(line, "\n")] = '\0';
            mock_handle_line(server, out[i], line);
        }
    }

    for (nfds_t i = MOCK_FIRST_CONNECTION; i < count; i++) {
        fclose(in[i]);
        fclose(out[i]);
    }
    return NULL;
}

/* Listens on a free loopback port, and serves it on a new thread until mock_stop(). */
static inline void mock_start(struct mock_server *server, mock_handler handler)
{
    struct sockaddr_in address;
    socklen_t length = sizeof address;
    memset(&address, 0, sizeof address);
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);

    server->handler = handler;
    server->listener = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(server->listener >= 0);
    CHECK(pipe(server->stop) == 0);

    CHECK(bind(server->listener, (struct sockaddr *)&address, length) == 0);
    CHECK(listen(server->listener, 16) == 0);
    CHECK(getsockname(server->listener, (struct sockaddr *)&address, &length) == 0);
    snprintf(server->address, sizeof server->address, "127.0.0.1:%d", ntohs(address.sin_port));

    CHECK(pthread_create(&server->thread, NULL, mock_run, server) == 0);
}

static inline void mock_stop(struct mock_server *server)
{
    CHECK(write(server->stop[1], "x", 1) == 1);
    pthread_join(server->thread, NULL);

    close(server->listener);
    close(server->stop[0]);
    close(server->stop[1]);
}

#endif
