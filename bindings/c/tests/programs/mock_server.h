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

/* Replies to one request. `tag` includes its '#', or is empty. */
typedef void (*mock_handler)(FILE *out, char op, const char *key, const char *tag);

struct mock_server {
    mock_handler handler;
    char address[32];
    int listener, stop[2];
    pthread_t thread;
};

static inline void mock_handle_line(struct mock_server *server, FILE *out, char *line)
{
    char *tag = strrchr(line, '#'), *key = strchr(line, ' ');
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

static inline void *mock_run(void *data)
{
    struct mock_server *server = data;
    struct pollfd polled[2 + MOCK_MAX_CONNECTIONS];
    FILE *in[2 + MOCK_MAX_CONNECTIONS], *out[2 + MOCK_MAX_CONNECTIONS];
    nfds_t count = 2;
    sigset_t sigpipe;
    /* Block SIGPIPE on this thread only, so that it stays fatal for the code under test. */
    sigemptyset(&sigpipe);
    sigaddset(&sigpipe, SIGPIPE);
    pthread_sigmask(SIG_BLOCK, &sigpipe, NULL);
    polled[0].fd = server->stop[0];
    polled[1].fd = server->listener;
    polled[0].events = polled[1].events = POLLIN;
    for (;;) {
        CHECK(poll(polled, count, -1) > 0 || errno == EINTR);
        if (polled[0].revents != 0)
            break;
        if (polled[1].revents != 0 && count < 2 + MOCK_MAX_CONNECTIONS) {
            int connection = accept(server->listener, NULL, NULL);
            CHECK(connection >= 0);
            polled[count].fd = connection;
            polled[count].events = POLLIN;
            polled[count].revents = 0;
            in[count] = fdopen(connection, "r");
            out[count] = fdopen(dup(connection), "w");
            setvbuf(in[count], NULL, _IONBF, 0);
            count += 1;
        }
        for (nfds_t i = 2; i < count; i++) {
            char line[MOCK_MAX_LINE];
            if (polled[i].revents == 0)
                continue;
            if (fgets(line, sizeof line, in[i]) == NULL) {
                polled[i].fd = -1; /* poll() ignores negative descriptors. */
                polled[i].revents = 0;
                continue;
            }
            line[strcspn(line, "\n")] = '\0';
            mock_handle_line(server, out[i], line);
        }
    }
    for (nfds_t i = 2; i < count; i++) {
        fclose(in[i]);
        fclose(out[i]);
    }
    return NULL;
}

static inline void mock_start(struct mock_server *server, mock_handler handler)
{
    struct sockaddr_in address;
    socklen_t length = sizeof address;
    memset(&address, 0, sizeof address);
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    server->handler = handler;
    server->listener = socket(AF_INET, SOCK_STREAM, 0);
    CHECK(server->listener >= 0 && pipe(server->stop) == 0);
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
