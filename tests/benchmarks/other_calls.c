/* Times calls on descriptors outside of a mount, through a preloaded library and past it, in turns.
 * Prints for each case: its name, the nanoseconds of a round without the library, and the median ratio. */
#define _GNU_SOURCE
#include <assert.h>
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { TURNS = 41, MOST = 1 << 20, MANY = 64 };
enum kind { POSITIONED, STREAMED, MAPPED, BUFFERED };
#define CALLS(each) each(read) each(write) each(pread) each(pwrite) each(mmap) each(fwrite)
#define MEMBER(name) __typeof__(name) *name;
static struct calls { CALLS(MEMBER) } bare, preloaded;
static char data[MOST];
static FILE *sink;

/* A round writes to *out* and reads from *in*, or from one of the *count* descriptors that begin there. */
static double round_ns(const struct calls *calls, enum kind kind, int in, int out, int count, long size) {
    struct timespec began, ended;
    long rounds = kind == MAPPED ? 512 : (16 << 20) / (size + 4096);
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &began);
    for (long i = 0; i < rounds; i++) {
        int fd = in + (i & (count - 1));
        if (kind == POSITIONED) assert(calls->pwrite(fd, data, size, 0) == size && calls->pread(fd, data, size, 0) == size);
        if (kind == STREAMED) assert(calls->write(out, data, size) == size && calls->read(fd, data, size) == size);
        if (kind == MAPPED) assert(!munmap(calls->mmap(NULL, size, PROT_READ, MAP_PRIVATE, fd, 0), size));
        if (kind == BUFFERED) assert(calls->fwrite(data, size, 1, sink) == 1);
    }
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &ended);
    return ((ended.tv_sec - began.tv_sec) * 1e9 + ended.tv_nsec - began.tv_nsec) / rounds;
}

static int compare(const void *a, const void *b) { return (*(double *)a > *(double *)b) - (*(double *)a < *(double *)b); }

static void measure(const char *name, enum kind kind, int in, int out, int count, long size) {
    double bare_ns[TURNS], ratios[TURNS];
    for (int turn = 0; turn < TURNS; turn++) {
        bare_ns[turn] = round_ns(&bare, kind, in, out, count, size);
        ratios[turn] = round_ns(&preloaded, kind, in, out, count, size) / bare_ns[turn];
    }
    qsort(bare_ns, TURNS, sizeof(double), compare), qsort(ratios, TURNS, sizeof(double), compare);
    printf("%-10s %8ld bytes %8.0f ns %6.3f\n", name, size, bare_ns[TURNS / 2], ratios[TURNS / 2]);
}

int main(void) {
    void *libc = dlopen("libc.so.6", RTLD_NOW);
#define FIND(name) bare.name = dlsym(libc, #name), preloaded.name = dlsym(RTLD_DEFAULT, #name);
    CALLS(FIND)
    assert(bare.read != preloaded.read);
    int sockets[2], pipes[2], zero = open("/dev/zero", O_RDWR), file = open("/dev/shm", O_TMPFILE | O_RDWR, 0600);
    assert(!socketpair(AF_UNIX, SOCK_STREAM, 0, sockets) && !pipe(pipes) && (sink = fopen("/dev/null", "w")));
    for (int i = 0; i < MANY; i++) dup2(file, MANY + i);
    for (long size = 16; size <= MOST; size *= size == 16 ? 256 : 16) {
        measure("file", POSITIONED, file, file, 1, size);
        measure("64 files", POSITIONED, MANY, MANY, MANY, size);
        measure("device", STREAMED, zero, zero, 1, size);
        if (size < MOST) measure("socket", STREAMED, sockets[0], sockets[1], 1, size);
        if (size < MOST) measure("pipe", STREAMED, pipes[0], pipes[1], 1, size);
    }
    measure("mmap", MAPPED, file, file, 1, MOST);
    measure("fwrite", BUFFERED, 0, 0, 1, 16);
}
