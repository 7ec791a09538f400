/* The direct lane: a job's processes copy file data to and from the arena themselves. direct.py decides when they may.
 *
 * Invariants:
 * - The program's descriptor stays that of FUSE, and its offset stays in the kernel. So a call that this library does
 *   not see is only slower, and open, close, dup, fork and exec need no wrapper.
 * - No descriptor, lock or buffered byte outlives a call. Each copy identifies its file anew.
 * - A copy counts only if its ticket was valid before and after it. Otherwise it is done again through FUSE. So the
 *   worker takes a permit back without waiting, and all errors come from FUSE.
 * - A writer locks the backing file before it checks its ticket. So the worker knows whether a copy can still arrive.
 * - It calls only functions that glibc 2.17 and musl both have.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdio_ext.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#ifndef LARGE                    /* tests lower it */
#define LARGE (512L << 10)       /* a smaller call uses a permit, but FUSE is faster than asking for one */
#endif
#define READ_FILE (8 * LARGE)    /* a smaller one is read faster from the page cache, the second time */
#define SMALL_READS 64           /* in a row; then the page cache is faster */
#define PIECE (32L << 20)        /* signals wait for at most this much */
#define HUGE_PAGE (2L << 20)
#define SMALL_PAGE 4096          /* with larger pages, a huge one has 32 or 512 MiB, and is not used */
#define MOST 0x7ffff000L         /* bytes of one call in Linux */
#define KEPT 8
#define HINTS 1024
#define MS 1000000L
#define NOT_DIRECT (-2)
#define AT_POSITION (-1L)
#define COLLAPSE 25              /* MADV_COLLAPSE, Linux 6.1 */
#define FUSE_HANDLE 0x81
#define AFTER_UNGETC 0x100       /* _IO_IN_BACKUP of glibc */
#define MIN(a, b) ((a) < (b) ? (a) : (b))
#define PEEK(word) __atomic_load_n(&(word), __ATOMIC_RELAXED)

/* Shared with tickets.py and direct.py. Another layout needs another number in ASK. */
#define SLOTS 1024
struct slot { int64_t value, rest_of_cache_line[7]; };
enum use { READ, WRITE, MAP };
struct permit { int64_t use, start, end, slot, ticket, backing; };
#define ASK _IOWR(0xC7, 2, struct permit)

struct kept { struct permit permit; int64_t node, retry_ns; int fd, small_reads, has_written; };
struct file { int fd, may_read; enum use use; int64_t node, size; struct kept *kept; };

int64_t ckptfs_direct_bytes; /* for tests and benchmarks */
static char arena[512];
static unsigned device_minor;
static const struct slot *tickets; /* NULL: the lane is off. The first one changes with each open in the mount. */
static int64_t elsewhere[HINTS];   /* that ticket plus a descriptor, which was not in the mount then */
static struct slot *marks;         /* a ticket plus the offset of the next write */
static __thread __attribute__((tls_model("initial-exec"))) struct {
    struct kept kept[KEPT];
    int64_t collapse_at_ns, collapse_debt_ns;
    volatile int is_busy; /* a signal handler then uses FUSE */
} own;

static int64_t now_ns(int clock) {
    struct timespec time;
    clock_gettime(clock, &time);
    return time.tv_sec * 1000 * MS + time.tv_nsec;
}

/* --- Which file is it? --- */

static inline int may_be_ours(int fd) {
    return tickets && fd >= 0 && PEEK(elsewhere[fd % HINTS]) != PEEK(tickets->value) + fd;
}

static inline int is_kept(int fd) {
    const struct kept *kept = &own.kept[(unsigned)fd % KEPT];
    return kept->fd == fd && (kept->permit.ticket || kept->has_written);
}

/* Returns the node id of a file in the mount, or 0. Asks no server. In a cluster, two open versions share st_ino. */
static int64_t node_of(int fd, int64_t *size) {
    struct { uint32_t bytes, type, high, low, generation; } handle = {.bytes = 12};
    struct statx status;
    int mount;
    int64_t hint = PEEK(tickets->value) + fd;
    if (syscall(SYS_statx, fd, "", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, STATX_TYPE, &status) ||
        status.stx_dev_major || status.stx_dev_minor != device_minor ||
        (status.stx_mode & (S_IFMT | S_ISUID | S_ISGID)) != S_IFREG || /* a write has to clear these bits */
        syscall(SYS_name_to_handle_at, fd, "", &handle, &mount, AT_EMPTY_PATH) || handle.type != FUSE_HANDLE) {
        __atomic_store_n(&elsewhere[fd % HINTS], hint, __ATOMIC_RELAXED);
        return 0;
    }
    *size = status.stx_size;
    return (int64_t)handle.high << 32 | handle.low;
}

static int identify(struct file *file, int fd, enum use use) {
    struct kept *kept = &own.kept[fd % KEPT];
    *file = (struct file){.fd = fd, .use = use, .kept = kept};
    file->node = node_of(fd, &file->size);
    long mode = file->node ? syscall(SYS_fcntl, fd, F_GETFL) & (O_ACCMODE | O_APPEND | O_DSYNC | O_PATH) : O_PATH;
    if (use == WRITE ? mode != O_WRONLY && mode != O_RDWR : mode != O_RDONLY) {
        for (int i = 0; i < KEPT && mode & O_APPEND; i++) /* after F_SETFL, the kernel has to learn the size */
            if (own.kept[i].has_written && own.kept[i].node == file->node) syscall(SYS_fstat, fd, &(struct stat){0});
        if (kept->fd == fd && (use == WRITE || kept->node != file->node)) *kept = (struct kept){.fd = fd};
        return 0;
    }
    if (kept->node != file->node || kept->permit.use != use) *kept = (struct kept){.permit.use = use, .node = file->node};
    kept->fd = fd;
    file->may_read = mode != O_WRONLY;
    return 1;
}

/* --- Permits --- */

#define OF(table, permit) (table)[(permit)->slot & (SLOTS - 1)].value

static int is_valid(const struct permit *permit) {
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
    return permit->ticket && __atomic_load_n(&OF(tickets, permit), __ATOMIC_SEQ_CST) == permit->ticket;
}

static int covers(const struct permit *permit, int64_t at) {
    if (!is_valid(permit) || at < permit->start || at >= permit->end) return 0;
    return permit->use != WRITE || PEEK(OF(marks, permit)) == permit->ticket + at;
}

/* Returns how many bytes from `at` on are permitted. Asks the worker if that is worth a request. */
static int64_t permitted(struct file *file, int64_t at, int64_t size) {
    struct kept *kept = file->kept;
    struct permit *permit = &kept->permit;
    if (file->use != WRITE && at >= file->size) return 0;
    if (!covers(permit, at)) {
        if (!is_valid(permit)) permit->ticket = 0;
        int is_large = size >= LARGE && (file->use == WRITE || file->size >= READ_FILE);
        int continues = permit->ticket && at == permit->end;
        if (!continues && (!is_large || now_ns(CLOCK_MONOTONIC) < kept->retry_ns)) return 0;
        *permit = (struct permit){.use = file->use, .start = at, .end = at + size};
        int error = syscall(SYS_ioctl, file->fd, ASK, permit) ? errno : 0; /* ENOTTY: the file has passthrough */
        if (error || !covers(permit, at)) {
            permit->ticket = 0;
            kept->retry_ns = now_ns(CLOCK_MONOTONIC) + (error == ENOTTY ? 1000 : 20) * MS;
            return 0;
        }
    }
    return MIN(size, permit->end - at);
}

static int open_in_arena(const char *prefix, int64_t number, int flags) {
    char path[sizeof arena + 32], digits[24] = "", *first = digits + 23;
    for (; number; number /= 10) *--first = '0' + number % 10;
    strcpy(stpcpy(stpcpy(path, arena), prefix), first);
    return syscall(SYS_openat, AT_FDCWD, path, flags | O_CLOEXEC | O_NOFOLLOW | O_NONBLOCK);
}

static int open_backing(const struct file *file, int flags, struct stat *status) {
    for (int fd = 1; fd <= 2 && flags == O_RDWR; fd++)
        if (syscall(SYS_fcntl, fd, F_GETFD) < 0) return -1; /* another thread would print into the file */
    int fd = open_in_arena("/data/", file->node, flags);
    if (fd >= 0 && (syscall(SYS_fstat, fd, status) || (int64_t)status->st_ino != file->kept->permit.backing)) {
        syscall(SYS_close, fd);
        return -1;
    }
    return fd;
}

/* --- Copies --- */

/* Makes a huge page of the range that begins at `at`, in which one byte is written. Pauses while that fails, or takes
 * longer than small pages would: it may compact memory, and wait for all cores. */
static void collapse(int fd, int64_t at) {
    int64_t began_ns = now_ns(CLOCK_MONOTONIC), cpu_began_ns = now_ns(CLOCK_THREAD_CPUTIME_ID);
    long room = syscall(SYS_mmap, NULL, 2 * HUGE_PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0L);
    if (room == -1) return;
    long aligned = (room + HUGE_PAGE - 1) & -HUGE_PAGE;
    struct stat status; /* beyond the end of a file, Linux 6.1 makes the page and reports EINVAL all the same */
    int has_failed = syscall(SYS_mmap, aligned, HUGE_PAGE, PROT_READ, MAP_SHARED | MAP_FIXED, fd, at) == -1 ||
                     (syscall(SYS_madvise, aligned, HUGE_PAGE, COLLAPSE) &&
                      (syscall(SYS_fstat, fd, &status) || status.st_blocks * 512 < at + HUGE_PAGE));
    syscall(SYS_munmap, room, 2 * HUGE_PAGE);
    int64_t cpu_ns = now_ns(CLOCK_THREAD_CPUTIME_ID) - cpu_began_ns, ended_ns = now_ns(CLOCK_MONOTONIC);
    /* one long wait says little: another process may have had the core */
    own.collapse_debt_ns += has_failed ? 4 * MS : cpu_ns + MIN(ended_ns - began_ns - cpu_ns, MS) - MS;
    if (own.collapse_debt_ns < 0) own.collapse_debt_ns = 0;
    if (own.collapse_debt_ns > 20 * MS) {
        own.collapse_debt_ns = 0;
        own.collapse_at_ns = ended_ns + 1000 * MS;
    }
}

/* `used`: the memory that the file has. A page that the write does not fill wastes a ninth of that at most. */
static int wants_huge_page(const struct file *file, int64_t used, int64_t size, int64_t at) {
    if (getpagesize() != SMALL_PAGE) return 0;
    if (at % HUGE_PAGE || at < used || at + HUGE_PAGE > file->kept->permit.end) return 0;
    int will_fill = at == used && (at >= 8 * HUGE_PAGE || (at && at + HUGE_PAGE <= file->size));
    return (size >= HUGE_PAGE || will_fill) && now_ns(CLOCK_MONOTONIC) > own.collapse_at_ns;
}

/* Returns the number of bytes that count. The caller has locked `fd`. */
static int64_t write_backing(const struct file *file, int fd, int64_t used, const char *data, int64_t size, int64_t at) {
    const struct permit *permit = &file->kept->permit;
    int64_t done = 0;
    while (done < size && covers(permit, at)) {
        if (wants_huge_page(file, used, size - done, at) && syscall(SYS_pwrite64, fd, data + done, 1L, at) == 1)
            collapse(fd, at);
        int64_t step = syscall(SYS_pwrite64, fd, data + done, MIN(size - done, HUGE_PAGE - at % HUGE_PAGE), at);
        int64_t mark = permit->ticket + at;
        if (step <= 0 || !__sync_bool_compare_and_swap(&OF(marks, permit), mark, mark + step) || !is_valid(permit))
            break;
        if (at <= used && used < at + step) used = at + step;
        done += step;
        at += step;
    }
    return done;
}

/* Returns the number of bytes that count. No signal handler runs meanwhile: it might never return. */
static int64_t copy_piece(const struct file *file, char *data, int64_t size, int64_t at) {
    uint64_t all = ~0UL, blocked;
    struct stat status;
    int64_t done = 0;
    if (syscall(SYS_rt_sigprocmask, SIG_BLOCK, &all, &blocked, sizeof all)) return 0;
    int fd = open_backing(file, file->use == READ ? O_RDONLY : O_RDWR, &status);
    if (fd >= 0 && file->use == READ) {
        done = syscall(SYS_pread64, fd, data, size, at);
        if (done < 0 || !is_valid(&file->kept->permit)) done = 0;
    } else if (fd >= 0 && !syscall(SYS_flock, fd, LOCK_EX | LOCK_NB)) {
        file->kept->has_written = 1;
        done = write_backing(file, fd, status.st_blocks * 512, data, size, at);
        syscall(SYS_flock, fd, LOCK_UN); /* a fork may have copied the descriptor */
    }
    if (fd >= 0) syscall(SYS_close, fd);
    syscall(SYS_rt_sigprocmask, SIG_SETMASK, &blocked, NULL, sizeof all);
    __atomic_fetch_add(&ckptfs_direct_bytes, done, __ATOMIC_RELAXED);
    return done;
}

/* Another thread may have closed the descriptor during this call. */
static int is_still_open(struct file *file) { return node_of(file->fd, &file->size) == file->node; }

/* Mappings and sendfile trust the kernel's size. So if they can use the descriptor, a last byte goes through FUSE. */
static int must_tell_size(const struct file *file, int64_t end) {
    return file->use == WRITE && file->may_read && end > file->size;
}

static int64_t copy_range(struct file *file, char *data, int64_t size, int64_t at) {
    int64_t done = 0, bulk = size - must_tell_size(file, at + size);
    while (done < size) {
        int64_t step = done < bulk ? permitted(file, at + done, bulk - done) : 0;
        int64_t moved = step ? copy_piece(file, data + done, MIN(step, PIECE), at + done) : 0;
        done += moved;
        if (moved) continue;
        step = MIN(size - done, PIECE);
        if (!is_still_open(file)) {
            errno = EBADF;
            return done ? done : -1;
        }
        moved = syscall(file->use == READ ? SYS_pread64 : SYS_pwrite64, file->fd, data + done, step, at + done);
        if (moved < 0) return done ? done : -1;
        done += moved;
        if (moved < step) break;
    }
    return done;
}

static int64_t copy_all(struct file *file, const struct iovec *parts, int count, int64_t size, int64_t at) {
    struct kept *kept = file->kept;
    int moves = at == AT_POSITION;
    kept->small_reads = file->use == READ && size < LARGE ? kept->small_reads + 1 : 0;
    if (kept->small_reads > SMALL_READS) kept->permit.ticket = 0;
    if (moves) at = syscall(SYS_lseek, file->fd, 0L, SEEK_CUR);
    if (at < 0 || at > INT64_MAX / 4) return NOT_DIRECT;
    if (size < LARGE && must_tell_size(file, at + size)) return NOT_DIRECT;
    if (!permitted(file, at, size)) return NOT_DIRECT;
    /* one step claims the range, also against other processes that share the offset */
    if (moves && (at = syscall(SYS_lseek, file->fd, size, SEEK_CUR) - size) < 0) return NOT_DIRECT;
    int64_t done = 0, moved = 0;
    for (int i = 0; i < count; i++) {
        if ((moved = copy_range(file, parts[i].iov_base, parts[i].iov_len, at + done)) > 0) done += moved;
        if (moved != (int64_t)parts[i].iov_len) break;
    }
    int error = errno;
    if (moves && done < size && is_still_open(file)) syscall(SYS_lseek, file->fd, done - size, SEEK_CUR);
    errno = error;
    return done || moved >= 0 ? done : -1;
}

/* Returns like read(2) and write(2), or NOT_DIRECT if it has done nothing. */
static ssize_t transfer(int fd, enum use use, const struct iovec *parts, int count, int64_t at) {
    if (own.is_busy || count <= 0 || count > IOV_MAX) return NOT_DIRECT;
    struct file file;
    int64_t size = 0, result = NOT_DIRECT;
    int error = errno;
    own.is_busy = 1;
    if (identify(&file, fd, use) && parts) {
        for (int i = 0; i < count; i++) size += MIN(parts[i].iov_len, (size_t)MOST + 1);
        struct iovec most = {parts->iov_base, MOST};
        if (size && size <= MOST) result = copy_all(&file, parts, count, size, at);
        else if (size && count == 1 && parts->iov_len <= SSIZE_MAX) result = copy_all(&file, &most, 1, MOST, at);
    }
    own.is_busy = 0;
    if (result != -1) errno = error;
    return result;
}

/* --- The wrappers. Allocators call them before the constructor, when dlsym could deadlock. --- */

#define NEXT(name) static __typeof__(name) *next_##name
#define WRAP(name, number, is_worth, use, parts, count, at, parameters, ...) \
    NEXT(name); \
    __attribute__((noinline)) static ssize_t try_##name parameters { \
        ssize_t done = tickets ? transfer(fd, use, parts, count, at) : NOT_DIRECT; \
        return done != NOT_DIRECT ? done : next_##name ? next_##name(__VA_ARGS__) : syscall(number, __VA_ARGS__); \
    } \
    ssize_t name parameters { \
        return ((is_worth) && may_be_ours(fd)) || !next_##name ? try_##name(__VA_ARGS__) : next_##name(__VA_ARGS__); \
    }
#define WORTH (size >= LARGE || is_kept(fd))
#define ONE (&(struct iovec){(void *)data, size})
#define GIVEN (at < 0 ? INT64_MIN : at)
WRAP(read, SYS_read, WORTH, READ, ONE, 1, AT_POSITION, (int fd, void *data, size_t size), fd, data, size)
WRAP(write, SYS_write, WORTH, WRITE, ONE, 1, AT_POSITION, (int fd, const void *data, size_t size), fd, data, size)
WRAP(pread, SYS_pread64, WORTH, READ, ONE, 1, GIVEN, (int fd, void *data, size_t size, off_t at), fd, data, size, at)
WRAP(pwrite, SYS_pwrite64, WORTH, WRITE, ONE, 1, GIVEN, (int fd, const void *data, size_t size, off_t at), fd, data, size, at)
WRAP(readv, SYS_readv, 1, READ, parts, count, AT_POSITION, (int fd, const struct iovec *parts, int count), fd, parts, count)
WRAP(writev, SYS_writev, 1, WRITE, parts, count, AT_POSITION, (int fd, const struct iovec *parts, int count), fd, parts, count)

/* RWF_APPEND writes at the kernel's size, and FUSE does not show that flag. */
NEXT(pwritev2);
ssize_t pwritev2(int fd, const struct iovec *parts, int count, off_t at, int flags) {
    int64_t size;
    if (flags & RWF_APPEND && may_be_ours(fd) && node_of(fd, &size)) syscall(SYS_fstat, fd, &(struct stat){0});
    return next_pwritev2 ? next_pwritev2(fd, parts, count, at, flags) : syscall(SYS_pwritev2, fd, parts, count, at, 0L, flags);
}
__typeof__(pwritev2) pwritev64v2 __attribute__((alias("pwritev2")));

/* With O_APPEND, the kernel takes the offset from its size, also in the writes of stdio and of other threads. */
NEXT(fcntl);
int fcntl(int fd, int command, ...) {
    __builtin_va_list rest;
    __builtin_va_start(rest, command);
    long argument = __builtin_va_arg(rest, long);
    __builtin_va_end(rest);
    int64_t size;
    if (command == F_SETFL && argument & O_APPEND && may_be_ours(fd) && node_of(fd, &size))
        syscall(SYS_fstat, fd, &(struct stat){0});
    return next_fcntl ? next_fcntl(fd, command, argument) : syscall(SYS_fcntl, fd, command, argument);
}

/* glibc's stdio calls the kernel by itself (numpy's tofile and fromfile). Returns how many bytes went past its buffer,
 * or -1 if the buffer could not be written: its bytes are lost then. */
static ssize_t stream(FILE *file, enum use use, char *data, size_t size) {
    size_t done = 0;
    int error = errno, fd = fileno(file);
    int64_t at = AT_POSITION, moved, length;
    if (may_be_ours(fd) && node_of(fd, &length)) {
        flockfile(file);
        if (use == WRITE && __fwritable(file) && fflush(file)) {
            funlockfile(file);
            return -1;
        }
        int may = use == WRITE ? __fwritable(file)
                               : __freadable(file) && !feof(file) && !(file->_flags & AFTER_UNGETC) &&
                                     (at = ftello(file)) >= 0;
        while (may && done < size) {
            moved = transfer(fd, use, &(struct iovec){data + done, size - done}, 1, use == READ ? at + (int64_t)done : at);
            if (moved <= 0) break;
            done += moved;
        }
        if (use == READ && done && fseeko(file, at + done, SEEK_SET)) done = 0;
        funlockfile(file);
    }
    errno = error;
    return done;
}

extern const char *gnu_get_libc_version(void) __attribute__((weak));

#define WRAP_STREAM(name, use, type) \
    NEXT(name); \
    __attribute__((noinline)) static size_t try_##name(type *data, size_t item, size_t count, FILE *file) { \
        size_t size; \
        ssize_t done = 0; \
        if (!next_##name) next_##name = dlsym(RTLD_NEXT, #name); \
        if (gnu_get_libc_version && !__builtin_mul_overflow(item, count, &size)) done = stream(file, use, (char *)data, size); \
        if (done <= 0) return done ? 0 : next_##name(data, item, count, file); \
        return (done + next_##name((char *)data + done, 1, size - done, file)) / item; \
    } \
    size_t name(type *data, size_t item, size_t count, FILE *file) { \
        return item * count >= LARGE || !next_##name ? try_##name(data, item, count, file) \
                                                          : next_##name(data, item, count, file); \
    }
WRAP_STREAM(fread, READ, void)
WRAP_STREAM(fwrite, WRITE, const void)

/* A private mapping of a whole file gets the arena's pages, except its last one. That keeps the FUSE file open until
 * munmap. So it is two mappings, which mremap cannot enlarge. */
NEXT(mmap);
void *mmap(void *address, size_t size, int access, int flags, int fd, off_t at) {
    void *map = next_mmap ? next_mmap(address, size, access, flags, fd, at)
                          : (void *)syscall(SYS_mmap, address, size, access, flags, fd, at);
    if ((flags & ~MAP_NORESERVE) != MAP_PRIVATE || access & PROT_EXEC || at || size < READ_FILE) return map;
    if (map == MAP_FAILED || !may_be_ours(fd) || own.is_busy) return map;
    struct file file;
    struct stat status;
    size_t most = (size - 1) & -(size_t)getpagesize();
    int error = errno, backing;
    own.is_busy = 1;
    if (most && identify(&file, fd, MAP) && (int64_t)size == file.size && permitted(&file, 0, size) == file.size &&
        (backing = open_backing(&file, O_RDONLY, &status)) >= 0) {
        if (syscall(SYS_mmap, map, most, access, flags | MAP_FIXED, backing, at) != -1)
            __atomic_fetch_add(&ckptfs_direct_bytes, most, __ATOMIC_RELAXED);
        else if ((map = (void *)syscall(SYS_mmap, map, size, access, flags | MAP_FIXED, fd, at)) == MAP_FAILED)
            error = errno;
        syscall(SYS_close, backing);
    }
    own.is_busy = 0;
    errno = error;
    return map;
}

#define ALIAS(name) __typeof__(name) name##64 __attribute__((alias(#name)))
ALIAS(pread);
ALIAS(pwrite);
ALIAS(mmap);
ALIAS(fcntl);

static struct slot *map_table(const char *name, int flags, int access) {
    struct stat status;
    long map = -1;
    int fd = open_in_arena(name, 0, flags);
    if (fd < 0) return NULL;
    if (!syscall(SYS_fstat, fd, &status) && status.st_size == SLOTS * sizeof *marks && status.st_uid == geteuid())
        map = syscall(SYS_mmap, NULL, status.st_size, access, MAP_SHARED, fd, 0L);
    syscall(SYS_close, fd);
    return map == -1 ? NULL : (struct slot *)map;
}

/* `text` is MINOR:PATH, the device number of the mount and its arena. Exported for tests that mount by themselves. */
void ckptfs_direct_attach(const char *text) {
    tickets = NULL;
    memset(own.kept, 0, sizeof own.kept);
    if (!text || strlen(text) >= sizeof arena) return;
    for (device_minor = 0; *text >= '0' && *text <= '9'; text++) device_minor = device_minor * 10 + *text - '0';
    if (*text != ':') return;
    strcpy(arena, text + 1);
    marks = map_table("/../index/marks", O_RDWR, PROT_READ | PROT_WRITE);
    if (marks) tickets = map_table("/../index/tickets", O_RDONLY, PROT_READ);
}

__attribute__((constructor)) static void start(void) {
    int error = errno;
#define FIND(name) next_##name = dlsym(RTLD_NEXT, #name)
    FIND(read), FIND(write), FIND(pread), FIND(pwrite), FIND(readv), FIND(writev), FIND(fread), FIND(fwrite), FIND(mmap);
    FIND(fcntl);
    if (!(FIND(pwritev2))) dlerror(); /* before glibc 2.26 */
    ckptfs_direct_attach(getenv("_CKPTFS_ARENA"));
    errno = error;
}
