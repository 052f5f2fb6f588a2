/* Preloaded into a daemon, this gives its tables a small page cache and a slow disk. See slow_reads.py. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { PAGE_BYTES = 4096, CACHED_PAGES = 8192, SLOT_BITS = 19, HANGS = -1 };

/* The file that slow_reads.py maps, too. */
static volatile struct { int64_t latency_us, hung_pid, misses, hung_reads; } *control;
/* A page is cached until CACHED_PAGES others have been read. */
static struct { uint64_t page, number; int64_t arrives_us; } cache[1 << SLOT_BITS];
static uint64_t pages_read;

__attribute__((constructor)) static void attach(void) {
    int fd = open(getenv("SLOW_READS_CONTROL"), O_RDWR);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
}

static int is_table(int fd) {
    char link[40], target[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, target, sizeof target);
    return length > 4 && !memcmp(target + length - 4, ".sst", 4);
}

/* Request the pages that aren't cached, and return the microseconds until all have arrived. */
static int64_t request(int fd, off_t offset, size_t size) {
    struct stat status;
    struct timespec now;
    int64_t wait_us = 0, misses = 0;
    if (!control->latency_us || !size || !is_table(fd) || fstat(fd, &status)) return 0;
    if (control->hung_pid == getpid()) return HANGS;
    clock_gettime(CLOCK_MONOTONIC, &now);
    int64_t now_us = now.tv_sec * INT64_C(1000000) + now.tv_nsec / 1000;
    for (uint64_t number = offset / PAGE_BYTES; number * PAGE_BYTES < offset + size; number++) {
        uint64_t page = (uint64_t)status.st_ino << 32 | number;
        size_t slot = (status.st_ino * 2654435761u + number) % (1 << SLOT_BITS);
        if (cache[slot].page != page || cache[slot].number + CACHED_PAGES < pages_read) {
            cache[slot].number = __sync_add_and_fetch(&pages_read, 1);
            cache[slot].page = page;
            cache[slot].arrives_us = now_us + control->latency_us;
            misses = 1;
        }
        if (cache[slot].arrives_us - now_us > wait_us) wait_us = cache[slot].arrives_us - now_us;
    }
    __sync_fetch_and_add(&control->misses, misses);
    return wait_us;
}

ssize_t pread64(int fd, void *buffer, size_t size, off64_t offset) {
    static ssize_t (*next)(int, void *, size_t, off64_t);
    if (!next) next = dlsym(RTLD_NEXT, "pread64");
    int64_t wait_us = request(fd, offset, size);
    if (wait_us == HANGS) {
        __sync_fetch_and_add(&control->hung_reads, 1);
        while (control->hung_pid == getpid()) usleep(10000);
    } else if (wait_us) {
        usleep(wait_us);
    }
    return next(fd, buffer, size, offset);
}

ssize_t pread(int fd, void *buffer, size_t size, off_t offset) { return pread64(fd, buffer, size, offset); }

int posix_fadvise64(int fd, off64_t offset, off64_t size, int advice) {
    if (advice == POSIX_FADV_WILLNEED) request(fd, offset, size);
    return 0;
}

int posix_fadvise(int fd, off_t offset, off_t size, int advice) { return posix_fadvise64(fd, offset, size, advice); }
