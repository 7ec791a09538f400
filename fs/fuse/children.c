/* Keeps the library of the direct lane (direct.c) from disturbing the programs that inherit it.
 *
 * The loader of glibc prints an error in each process whose LD_PRELOAD names a missing file. So the library removes
 * itself from that variable on the way into a container or to another node.
 *
 * Invariants:
 * - All other entries of LD_PRELOAD stay.
 * - The wrappers change only their own stack, so they are safe after vfork and in a signal handler.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define VARIABLE "LD_PRELOAD="
#define OWN_NAME "/libckptfs-direct.so"
#define LENGTH(text) (sizeof text - 1)

typedef int execute(const char *, char *const[], char *const[]);

/* For a script that replaces ASAN_OPTIONS; see mount/system/preload.py. */
const char *__asan_default_options(void) { return "verify_asan_link_order=0"; }

/* Returns this library's entry in a value of LD_PRELOAD, or NULL. */
static char *own_entry(char *list, size_t *length) {
    for (; *(list += strspn(list, ": ")); list += *length) {
        *length = strcspn(list, ": ");
        if (*length >= LENGTH(OWN_NAME) && !strncmp(list + *length - LENGTH(OWN_NAME), OWN_NAME, LENGTH(OWN_NAME)))
            return list;
    }
    return NULL;
}

static void remove_own_entries(char *list) {
    size_t length;
    for (char *entry; (entry = own_entry(list, &length));) {
        char *rest = entry + length, *end = rest + strlen(rest), *gap = entry > list ? entry - 1 : entry;
        memmove(gap, rest, end - rest);
        memset(end - (rest - gap), 0, rest - gap);
    }
}

/* Returns the variable LD_PRELOAD if it names this library at a path that this process cannot read, or NULL. */
static char *broken_variable(char *const env[]) {
    while (env && *env && strncmp(*env, VARIABLE, LENGTH(VARIABLE))) env++;
    size_t length;
    char *entry = env && *env ? own_entry(*env + LENGTH(VARIABLE), &length) : NULL;
    if (!entry) return NULL;
    char path[length + 1];
    memcpy(path, entry, length);
    path[length] = 0;
    return access(path, R_OK) ? *env : NULL;
}

static int execute_without(const char *broken, execute *next, const char *file, char *const words[], char *const env[]) {
    size_t count = 0, kept = 0;
    while (env[count]) count++;
    char *copy[count + 1], mended[strlen(broken) + 1];
    remove_own_entries(strcpy(mended, broken) + LENGTH(VARIABLE));
    for (size_t i = 0; i <= count; i++) {
        if (env[i] != broken) copy[kept++] = env[i];
        else if (mended[LENGTH(VARIABLE)]) copy[kept++] = mended;
    }
    return next(file, words, copy);
}

/* Shells, chroot, unshare and bwrap call these when they are already inside of the container. */
static __typeof__(execve) *next_execve;
static __typeof__(execv) *next_execv, *next_execvp;
#define NEXT(name) (next_##name ? next_##name : (__typeof__(name) *)dlsym(RTLD_NEXT, #name))

int execve(const char *file, char *const words[], char *const env[]) {
    char *broken = broken_variable(env);
    return broken ? execute_without(broken, NEXT(execve), file, words, env) : NEXT(execve)(file, words, env);
}

int execv(const char *file, char *const words[]) {
    char *broken = broken_variable(environ);
    return broken ? execute_without(broken, NEXT(execve), file, words, environ) : NEXT(execv)(file, words);
}

int execvp(const char *file, char *const words[]) {
    char *broken = broken_variable(environ);
    return broken ? execute_without(broken, execvpe, file, words, environ) : NEXT(execvp)(file, words);
}

__attribute__((constructor)) static void prepare_children(void) {
    /* These pass their variables on without such a call: through Slurm, or with the system calls of Go. */
    static const char *const launchers[] = {"apptainer", "singularity", "sbatch", "srun", NULL};
    int error = errno;
    next_execve = NEXT(execve), next_execv = NEXT(execv), next_execvp = NEXT(execvp);
    char *list = getenv("LD_PRELOAD"); /* changed in place, because Go does not use `environ` */
    for (int i = 0; list && program_invocation_short_name && launchers[i]; i++)
        if (!strcmp(program_invocation_short_name, launchers[i])) remove_own_entries(list);
    errno = error;
}
