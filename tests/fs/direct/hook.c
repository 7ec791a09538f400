/* With -Dsyscall=hooked_syscall, lets a test act between the library's check of a ticket and its copy. */
#undef syscall
#define _GNU_SOURCE
#include <stdarg.h>
#include <sys/syscall.h>
#include <unistd.h>

void (*before_next_copy)(void);

__attribute__((no_sanitize_address)) long hooked_syscall(long number, ...) {
    long words[6];
    va_list arguments;
    va_start(arguments, number);
    for (int i = 0; i < 6; i++) words[i] = va_arg(arguments, long);
    va_end(arguments);
    void (*hook)(void) = before_next_copy;
    if (hook && (number == SYS_pwrite64 || number == SYS_pread64)) {
        before_next_copy = NULL;
        hook();
    }
    return syscall(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
