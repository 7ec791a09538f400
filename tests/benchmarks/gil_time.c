/* Adds up the CPU time for which the threads of a CPython process hold the GIL. Load it with LD_PRELOAD.

   The nanoseconds are in the file $GIL_DIR/PID. Unlike sampling, this leaves out the time in which a holder waits for a
   core. CPython signals two condition variables in _PyRuntime: one when it takes the GIL, and one when it drops it. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <link.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static int (*real_signal)(pthread_cond_t *);
static char *runtime, *runtime_end;
static pthread_cond_t *taken; /* the variable that is signalled first */
static long *held_ns, clock_ns;
static __thread long since_ns;

static long thread_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return now.tv_sec * 1000000000L + now.tv_nsec;
}

static void forget_counter(void) {
    held_ns = NULL;
    since_ns = 0;
}

static void open_counter(void) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", getenv("GIL_DIR"), getpid());
    int fd = open(path, O_RDWR | O_CREAT, 0600);
    if (fd < 0 || ftruncate(fd, sizeof(long)))
        held_ns = calloc(1, sizeof(long));
    else
        held_ns = mmap(NULL, sizeof(long), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
    long began_ns = thread_ns();
    for (int i = 0; i < 999; i++)
        thread_ns();
    clock_ns = (thread_ns() - began_ns) / 1000;
}

int pthread_cond_signal(pthread_cond_t *condition) {
    if (!real_signal) {
        real_signal = dlvsym(RTLD_NEXT, "pthread_cond_signal", "GLIBC_2.3.2");
        if (!real_signal) /* architectures with one version of it */
            real_signal = dlsym(RTLD_NEXT, "pthread_cond_signal");
        runtime = dlsym(RTLD_DEFAULT, "_PyRuntime");
        Dl_info object;
        ElfW(Sym) *symbol;
        if (runtime && dladdr1(runtime, &object, (void **)&symbol, RTLD_DL_SYMENT))
            runtime_end = runtime + symbol->st_size;
        pthread_atfork(NULL, NULL, forget_counter);
    }
    if ((char *)condition > runtime && (char *)condition < runtime_end) {
        if (!held_ns)
            open_counter();
        if (!taken)
            taken = condition;
        if (condition == taken) {
            since_ns = thread_ns();
        } else if (since_ns) {
            *held_ns += thread_ns() - since_ns - clock_ns;
            since_ns = 0;
        }
    }
    return real_signal(condition);
}
