/* Writes and reads files in the current directory from threads, a signal handler and a child, and checks each byte.
 * Prints whether it has used the direct lane. */
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { THREADS = 3, CALL = 1 << 20, CALLS = 3, SIZE = CALL * CALLS, NOTE = 8192 };
extern int64_t ckptfs_direct_bytes __attribute__((weak));
static int notes, idle[2];
static _Atomic int noted, finished, is_released;

static void note(int number) {
    static const char text[NOTE];
    int error = errno;
    assert(write(notes, text, NOTE) == NOTE);
    noted++;
    errno = error;
}

static void *save_and_load(void *number) {
    char name[] = {'a' + (intptr_t)number, 0}, *data = malloc(SIZE), *loaded = calloc(SIZE, 1);
    for (int i = 0; i < SIZE; i++) data[i] = i / 251 + *name;
    int fd = open(name, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    for (int i = 0; i < CALLS; i++) assert(write(fd, data + i * CALL, CALL) == CALL);
    assert(!close(fd));
    FILE *file = fopen(name, "r");
    assert(fread(loaded, 1, SIZE, file) == SIZE && fgetc(file) == EOF && !memcmp(data, loaded, SIZE));
    char *map = mmap(NULL, SIZE, PROT_READ, MAP_PRIVATE, fileno(file), 0);
    assert(!fclose(file) && !memcmp(data, map, SIZE) && !munmap(map, SIZE) && !unlink(name));
    free(data), free(loaded);
    for (finished++; !is_released;) usleep(1000);
    return NULL;
}

static void *wait_for_ever(void *unused) {
    static char data[CALL];
    return (void *)read(idle[0], data, CALL);
}

int main(void) {
    pthread_t threads[THREADS], waiter;
    notes = open("notes", O_WRONLY | O_CREAT | O_TRUNC, 0600);
    sigaction(SIGUSR1, &(struct sigaction){.sa_handler = note, .sa_flags = SA_RESTART}, NULL);
    for (intptr_t i = 0; i < THREADS; i++) assert(!pthread_create(&threads[i], NULL, save_and_load, (void *)i));
    for (int sent = 0; finished < THREADS && sent < 200; sent++) {
        pthread_kill(threads[sent % THREADS], SIGUSR1);
        while (noted == sent) usleep(100);
    }
    is_released = 1;
    for (int i = 0; i < THREADS; i++) pthread_join(threads[i], NULL);
    assert(lseek(notes, 0, SEEK_END) == noted * NOTE && !close(notes) && !unlink("notes"));

    int status;
    if (!fork()) save_and_load(0), execvp("true", (char *[]){"true", NULL}), abort();
    assert(wait(&status) > 0 && !status);

    void *result; /* read stays a cancellation point */
    assert(!pipe(idle) && !pthread_create(&waiter, NULL, wait_for_ever, NULL) && !pthread_cancel(waiter));
    assert(!pthread_join(waiter, &result) && result == PTHREAD_CANCELED);
    puts(&ckptfs_direct_bytes && ckptfs_direct_bytes ? "direct" : "plain");
}
