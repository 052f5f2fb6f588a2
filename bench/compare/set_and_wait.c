/* Loads a Redis with SET followed by WAIT 1, which redis-benchmark can't, and prints the figures as that does.
 *
 *     set_and_wait PORT CONNECTIONS REQUESTS KEYS VALUE_BYTES
 *
 * It is C so that the load takes no more of the processors than that of the other systems.
 */
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

static const char ANSWER[] = "+OK\r\n:1\r\n";

struct client {
    int socket;
    size_t answered; /* how many bytes of ANSWER have come */
    double sent_ms;
};

static void require(int is_so, const char *what) {
    if (!is_so) {
        fprintf(stderr, "error: %s\n", what);
        exit(1);
    }
}

static double now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

static int ascending(const void *one, const void *other) {
    double difference = *(const double *)one - *(const double *)other;
    return (difference > 0) - (difference < 0);
}

static void ask(struct client *client, int keys, int value_bytes) {
    char request[4096];
    int length = snprintf(request, sizeof request,
                          "*3\r\n$3\r\nSET\r\n$16\r\nkey:%012d\r\n$%d\r\n%0*d\r\n*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n",
                          rand() % keys, value_bytes, value_bytes, 0);
    client->answered = 0;
    client->sent_ms = now_ms();
    require(length < (int)sizeof request && write(client->socket, request, length) == length, "a request is not sent");
}

int main(int count, char **words) {
    require(count == 6, "usage: set_and_wait PORT CONNECTIONS REQUESTS KEYS VALUE_BYTES");
    int connections = atoi(words[2]), requests = atoi(words[3]), keys = atoi(words[4]), value_bytes = atoi(words[5]);
    struct sockaddr_in address = {AF_INET, htons(atoi(words[1])), {htonl(INADDR_LOOPBACK)}};
    struct client *clients = calloc(connections, sizeof *clients);
    struct epoll_event *events = calloc(connections, sizeof *events);
    double *took_ms = calloc(requests, sizeof *took_ms), sum_ms = 0;
    int poll = epoll_create1(0), on = 1, sent = 0, done = 0;
    for (struct client *client = clients; client < clients + connections; client++) {
        client->socket = socket(AF_INET, SOCK_STREAM, 0);
        require(connect(client->socket, (struct sockaddr *)&address, sizeof address) == 0, "no connection");
        setsockopt(client->socket, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
        epoll_ctl(poll, EPOLL_CTL_ADD, client->socket, &(struct epoll_event){EPOLLIN, {.ptr = client}});
    }
    double began_ms = now_ms();
    for (; sent < connections && sent < requests; sent++) ask(&clients[sent], keys, value_bytes);
    while (done < requests) {
        for (int ready = epoll_wait(poll, events, connections, -1), i = 0; i < ready; i++) {
            struct client *client = events[i].data.ptr;
            char bytes[sizeof ANSWER];
            ssize_t length = read(client->socket, bytes, strlen(ANSWER) - client->answered);
            require(length > 0 && !memcmp(bytes, ANSWER + client->answered, length), "another answer than OK and 1");
            client->answered += length;
            if (client->answered < strlen(ANSWER)) continue;
            sum_ms += took_ms[done++] = now_ms() - client->sent_ms;
            if (sent++ < requests) ask(client, keys, value_bytes);
        }
    }
    double rate = requests / (now_ms() - began_ms) * 1e3;
    qsort(took_ms, requests, sizeof *took_ms, ascending);
    puts("\"rps\",\"avg_latency_ms\",\"p50_latency_ms\",\"p99_latency_ms\",\"max_latency_ms\"");
    printf("\"%f\",%f,%f,%f,%f\n", rate, sum_ms / requests, took_ms[requests / 2], took_ms[(int)(requests * 0.99)],
           took_ms[requests - 1]);
}
