/*
 * The timed loops of the comparison. An interpreter would cost more than the fastest of them.
 *
 *   operations LOOP PATH HOST SECONDS
 *
 * Prints the number of operations and the seconds that they took. HOST is 1 or 2.
 */
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { LINE_BYTES = 100, PORT = 7100 };

static const char *path;
static int host, file, peer;

static double now(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static long must(long result, const char *call)
{
    if (result < 0)
        err(1, "%s: %s", path, call);
    return result;
}

/* The path of this host's file with that number. */
static const char *name(long number)
{
    static char text[512];
    snprintf(text, sizeof text, "%s/%d-%ld", path, host, number);
    return text;
}

/* Each operation returns 0 if there is nothing left to do. */

static int create(long number)
{
    close(must(open(name(number), O_CREAT | O_EXCL | O_WRONLY, 0644), "open"));
    return 1;
}

static int create_synced(long number)
{
    static const char block[4096];
    int new = must(open(name(number), O_CREAT | O_EXCL | O_WRONLY, 0644), "open");
    must(write(new, block, sizeof block), "write");
    must(fsync(new), "fsync");
    close(new);
    return 1;
}

static int stat_file(long number)
{
    struct stat status;
    return stat(name(number), &status) == 0;
}

static int unlink_file(long number)
{
    return unlink(name(number)) == 0;
}

static int append(long number)
{
    char line[LINE_BYTES + 1];
    snprintf(line, sizeof line, "%c %097ld\n", '0' + host, number);
    must(write(file, line, LINE_BYTES), "write");
    return 1;
}

/* The hosts write in turn, and each must read what the other has written. */
static int take_turn(long number)
{
    long told = 0, found = 0;
    if (host == 2 || number > 0) {
        if (recv(peer, &told, sizeof told, MSG_WAITALL) != sizeof told)
            return 0;
        must(pread(file, &found, sizeof found, 0), "pread");
        if (found != told)
            errx(1, "%s: read %ld after the other host wrote %ld", path, found, told);
    }
    told++;
    must(pwrite(file, &told, sizeof told, 0), "pwrite");
    return send(peer, &told, sizeof told, MSG_NOSIGNAL) == sizeof told;
}

/* Connects the two hosts, which also makes them start together. */
static void meet(void)
{
    struct sockaddr_in first = {.sin_family = AF_INET, .sin_port = htons(PORT)};
    int yes = 1;
    inet_aton("10.77.0.1", &first.sin_addr);
    peer = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
    if (host == 1) {
        setsockopt(peer, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
        must(bind(peer, (struct sockaddr *)&first, sizeof first), "bind");
        must(listen(peer, 1), "listen");
        peer = must(accept(peer, NULL, NULL), "accept");
    } else {
        while (connect(peer, (struct sockaddr *)&first, sizeof first) < 0)
            usleep(10000);
    }
    must(setsockopt(peer, IPPROTO_TCP, TCP_NODELAY, &yes, sizeof yes), "setsockopt");
}

static const struct {
    const char *name;
    int (*operation)(long number);
    /* If not 0, PATH is a file, and is opened with these flags. */
    int flags;
} LOOPS[] = {
    {"create", create, 0},
    {"sync", create_synced, 0},
    {"stat", stat_file, 0},
    {"unlink", unlink_file, 0},
    {"append", append, O_CREAT | O_WRONLY | O_APPEND},
    {"turns", take_turn, O_CREAT | O_RDWR},
};

int main(int count, char **words)
{
    for (size_t index = 0; count == 5 && index < sizeof LOOPS / sizeof *LOOPS; index++) {
        if (strcmp(words[1], LOOPS[index].name) != 0)
            continue;
        path = words[2];
        host = atoi(words[3]);
        if (LOOPS[index].flags)
            file = must(open(path, LOOPS[index].flags, 0644), "open");
        meet();
        double start = now(), end = start + atof(words[4]);
        long done = 0;
        while (now() < end && LOOPS[index].operation(done))
            done++;
        printf("%ld %f\n", done, now() - start);
        return 0;
    }
    errx(2, "usage: operations LOOP PATH HOST SECONDS");
}
