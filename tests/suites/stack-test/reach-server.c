// Answers every TCP connection and UDP packet with its own number, in both IP families.
//
//   reach-server NUMBER PORT/PROTOCOL...
#define _GNU_SOURCE
#include <err.h>
#include <netinet/in.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static int open_port(const char *port) {
    int is_udp = strstr(port, "udp") != NULL;
    int on = 1;
    int fd = socket(AF_INET6, (is_udp ? SOCK_DGRAM : SOCK_STREAM) | SOCK_NONBLOCK, 0);
    struct sockaddr_in6 address = {.sin6_family = AF_INET6, .sin6_port = htons(atoi(port))};

    setsockopt(fd, IPPROTO_IPV6, IPV6_RECVPKTINFO, &on, sizeof on);
    if (bind(fd, (struct sockaddr *)&address, sizeof address) || (!is_udp && listen(fd, 512))) {
        err(1, "cannot listen on %s", port);
    }
    return fd;
}

// The control data makes the answer come from the address that was asked.
static void answer_packet(int fd, char *answer) {
    char request[64];
    _Alignas(struct cmsghdr) char control[128];
    struct sockaddr_in6 client;
    struct iovec data = {request, sizeof request};
    struct msghdr message = {&client, sizeof client, &data, 1, control, sizeof control, 0};

    if (recvmsg(fd, &message, 0) >= 0) {
        data = (struct iovec){answer, strlen(answer)};
        sendmsg(fd, &message, 0);
    }
}

static void answer_connection(int fd, char *answer) {
    int connection = accept(fd, NULL, NULL);

    if (connection >= 0) {
        send(connection, answer, strlen(answer), MSG_NOSIGNAL);
        close(connection);
    }
}

int main(int count, char **arguments) {
    char answer[32];
    char **ports = arguments + 2;
    struct pollfd sockets[count - 2];

    snprintf(answer, sizeof answer, "number=%s\n", arguments[1]);
    for (int index = 0; ports[index]; index++) {
        sockets[index] = (struct pollfd){open_port(ports[index]), POLLIN, 0};
    }

    for (;;) {
        poll(sockets, count - 2, -1);
        for (int index = 0; ports[index]; index++) {
            if (sockets[index].revents) {
                (strstr(ports[index], "udp") ? answer_packet : answer_connection)(sockets[index].fd, answer);
            }
        }
    }
}
