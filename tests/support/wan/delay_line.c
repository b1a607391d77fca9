/* A long-distance link between two network namespaces, for kernels without netem.
 *
 * usage: delay_line DEVICE NAMESPACE_A NAMESPACE_B ONE_WAY_MS MBIT_A_TO_B MBIT_B_TO_A LOSS QUEUE_MS
 *
 * Creates the TUN device DEVICE in both namespaces, and forwards packets between them with a rate limit, a drop-tail
 * queue, a delay and random loss. Prints "ready", and ends when its standard input closes.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

enum { PACKETS = 1 << 16, MTU = 1500, TICK_MS = 1 };

typedef struct {
    double due_s;
    int size;
    char bytes[MTU];
} Packet;

typedef struct {
    int in, out;
    double bytes_per_s, busy_until_s;
    unsigned head, tail;
    Packet ring[PACKETS];
} Direction;

static Direction directions[2];
static double delay_s, loss, queue_s;

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static double clock_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static int open_tun(const char *device, const char *namespace) {
    char path[256];
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    snprintf(path, sizeof path, "/run/netns/%s", namespace);
    strncpy(request.ifr_name, device, IFNAMSIZ - 1);
    if (setns(open(path, O_RDONLY), CLONE_NEWNET)) fail(path);
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &request)) fail(device);
    return fd;
}

static void receive(Direction *way, double now_s) {
    for (;;) {
        Packet *packet = &way->ring[way->tail % PACKETS];
        packet->size = read(way->in, packet->bytes, MTU);
        if (packet->size <= 0) return;
        int full = way->busy_until_s - now_s > queue_s || way->tail - way->head == PACKETS - 1;
        if (full || drand48() < loss) continue;
        if (way->busy_until_s < now_s) way->busy_until_s = now_s;
        way->busy_until_s += packet->size / way->bytes_per_s;
        packet->due_s = way->busy_until_s + delay_s;
        way->tail++;
    }
}

static void deliver(Direction *way, double now_s) {
    for (; way->head != way->tail; way->head++) {
        Packet *packet = &way->ring[way->head % PACKETS];
        if (packet->due_s > now_s) return;
        if (write(way->out, packet->bytes, packet->size) < 0) continue; /* the device is down: the packet is lost */
    }
}

int main(int argc, char **argv) {
    if (argc != 9) return 2;
    delay_s = atof(argv[4]) / 1e3;
    loss = atof(argv[7]);
    queue_s = atof(argv[8]) / 1e3;
    srand48(getpid());
    for (int i = 0; i < 2; i++) {
        directions[i].in = directions[1 - i].out = open_tun(argv[1], argv[2 + i]);
        directions[i].bytes_per_s = atof(argv[5 + i]) * 1e6 / 8;
    }
    puts("ready");
    fflush(stdout);
    for (struct pollfd parent = {STDIN_FILENO, POLLIN, 0}; !poll(&parent, 1, TICK_MS);) {
        for (int i = 0; i < 2; i++) {
            receive(&directions[i], clock_s());
            deliver(&directions[i], clock_s());
        }
    }
}
