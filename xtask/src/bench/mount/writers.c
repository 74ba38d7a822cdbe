/* Several writers of one new file, which is then synced and checked.
 *
 *     writers append COUNT WRITES   processes that append short records
 *     writers mixed COUNT WRITES    threads that write records, every other one through a mapping
 *
 * It is a separate program because a page fault must not wait for the slow disk in the process that
 * serves that disk. */
#include <err.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { APPEND_BYTES = 20, MIXED_BYTES = 1000, COUNT_MAX = 64 };

static long count, writes;
static int file;
static char *mapping;

static void append_in_processes(const char *name) {
    for (long writer = 0; writer < count; writer++) {
        pid_t child = fork();
        if (child < 0) err(1, "fork");
        if (child > 0) continue;
        char record[APPEND_BYTES];
        memset(record, writer + 1, sizeof record);
        int own = open(name, O_WRONLY | O_APPEND);
        for (long nth = 0; nth < writes; nth++)
            if (write(own, record, sizeof record) != sizeof record) err(1, "append");
        exit(0);
    }
    for (int status; wait(&status) > 0;)
        if (status) errx(1, "a writer has failed");
}

/* The threads' records alternate, so that they share pages. */
static void *write_records(void *number) {
    long writer = (long)number;
    char record[MIXED_BYTES];
    memset(record, writer + 1, sizeof record);
    for (long nth = 0; nth < writes; nth++) {
        off_t at = (nth * count + writer) * sizeof record;
        if (writer % 2) memcpy(mapping + at, record, sizeof record);
        else if (pwrite(file, record, sizeof record, at) != sizeof record) err(1, "pwrite");
    }
    return NULL;
}

static void mix_in_threads(void) {
    long size = count * writes * MIXED_BYTES;
    pthread_t threads[COUNT_MAX];
    if (ftruncate(file, size)) err(1, "ftruncate");
    mapping = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapping == MAP_FAILED) err(1, "mmap");
    for (long writer = 0; writer < count; writer++)
        if (pthread_create(&threads[writer], NULL, write_records, (void *)writer))
            errx(1, "cannot start a thread");
    for (long writer = 0; writer < count; writer++) pthread_join(threads[writer], NULL);
    if (munmap(mapping, size)) err(1, "munmap");
}

static void check(long record_bytes) {
    long size = count * writes * record_bytes, found[256] = {0};
    unsigned char *all = malloc(size);
    if (!all || pread(file, all, size, 0) != size) errx(1, "cannot read the whole file");
    for (unsigned char *record = all; record < all + size; record += record_bytes)
        found[*record] += !memcmp(record, record + 1, record_bytes - 1);
    for (long writer = 0; writer < count; writer++)
        if (found[writer + 1] != writes)
            errx(1, "writer %ld has %ld of %ld records", writer, found[writer + 1], writes);
}

int main(int argc, char **argv) {
    if (argc != 4 || (count = atol(argv[2])) > COUNT_MAX)
        errx(2, "usage: writers append|mixed COUNT WRITES");
    writes = atol(argv[3]);
    int appends = !strcmp(argv[1], "append");
    file = open(argv[1], O_RDWR | O_CREAT | O_EXCL, 0644);
    if (file < 0) err(1, "open");
    if (appends) append_in_processes(argv[1]);
    else mix_in_threads();
    if (fsync(file)) err(1, "fsync");
    check(appends ? APPEND_BYTES : MIXED_BYTES);
    if (close(file) || unlink(argv[1])) err(1, "remove");
}
