// A library for LD_PRELOAD that counts a process's file operations, and interrupts one of them.
// Two environment variables control it:
//
// INTERRUPT_AT  the number of the operation to interrupt, counted from 0
// INTERRUPT_BY  `kill` kills the process before that operation; `full` makes the disk full from then on
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
#define COUNTED(type, name, parameters, arguments, when) \
    type name parameters { return (when) ? -1 : REAL(name) arguments; }

static int fails(int needs_space) {
    static _Atomic long count;
    int kills = !strcmp(getenv("INTERRUPT_BY"), "kill");
    if (!(kills || needs_space) || count++ < atol(getenv("INTERRUPT_AT"))) return 0;
    if (kills) raise(SIGKILL);
    return errno = ENOSPC;
}

COUNTED(ssize_t, write, (int fd, const void *from, size_t n), (fd, from, n), fd > 2 && fails(1))
COUNTED(ssize_t, writev, (int fd, const struct iovec *parts, int n), (fd, parts, n), fd > 2 && fails(1))
COUNTED(ssize_t, pwrite64, (int fd, const void *from, size_t n, off64_t at), (fd, from, n, at), fails(1))
COUNTED(int, mkdir, (const char *path, mode_t mode), (path, mode), fails(access(path, F_OK)))
COUNTED(int, rename, (const char *from, const char *to), (from, to), fails(1))
COUNTED(int, unlink, (const char *path), (path), !access(path, F_OK) && fails(0))
COUNTED(int, unlinkat, (int at, const char *path, int flags), (at, path, flags), fails(0))

// The kernel outlives the process, so a real sync would only take time.
int fsync(int fd) { return fails(0); }
int fdatasync(int fd) { return fails(0); }

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = va_arg(rest, int);
    va_end(rest);
    return flags & O_CREAT && access(path, F_OK) && fails(1) ? -1 : REAL(open64)(path, flags, mode);
}
