// Preloaded into a process, this makes its calls of the system fail.
//
// IO_ERROR_SWITCH  a file of two bytes: whether the fault is on, and whether it has struck
// IO_ERROR_CALLS   words for the calls that it strikes, each between spaces
// IO_ERROR_ERRNO   their error; with 0 they hang until the fault is switched off
// IO_ERROR_PATH    calls on files are struck only at this path, or below it
//
// No name server is asked: a name means what the link of that name in the working directory says.
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netdb.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define REAL(name) ({ static __typeof__(&name) real; real ? real : (real = dlsym(RTLD_NEXT, #name)); })
#define NAMED(word) (calls && strstr(calls, " " word " "))
#define ON(word) (shared && shared[0] && NAMED(word))
// Replaces a function that returns -1 when it fails.
#define FAILING(type, name, parameters, arguments, when) \
    type name parameters { return (when) && fails() ? -1 : REAL(name) arguments; }

static volatile char *shared;
static const char *calls, *place;
static int error;

__attribute__((constructor)) static void begin(void) {
    if (!(calls = getenv("IO_ERROR_CALLS"))) return;
    place = getenv("IO_ERROR_PATH");
    error = atoi(getenv("IO_ERROR_ERRNO"));
    srandom(getpid());
    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
    if (NAMED("few-files")) setrlimit(RLIMIT_NOFILE, &(struct rlimit){96, 96});
    int file = open(getenv("IO_ERROR_SWITCH"), O_RDWR);
    shared = mmap(0, 2, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
}

static int fails(void) {
    if (NAMED("seldom") && random() % 16) return 0;
    shared[1] = 1;
    while (!error && shared[0]) usleep(50000);
    return errno = error;
}

static int is_below(const char *path) {
    const char *volatile given = path;  // Rust probes statx with none.
    size_t length = strlen(place);
    return given && !strncmp(path, place, length) && (!path[length] || path[length] == '/');
}

static int is_file(int fd) {
    char link[32], path[4096] = "";
    sprintf(link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && is_below(path);
}

static int is_connection(int fd) {
    int domain;
    return !getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &domain, &(socklen_t){sizeof domain}) && domain == AF_INET;
}

// A connection that has lost bytes stays silent, as behind a router that has forgotten it.
static int is_silent(int fd) {
    static ino_t silenced[1024];
    struct stat about;
    if (fd >= 1024 || !is_connection(fd) || fstat(fd, &about)) return 0;
    if (shared[0]) silenced[fd] = about.st_ino, shared[1] = 1;
    return silenced[fd] == about.st_ino;
}

static int strikes_write(int fd) {
    return (ON("log") && fd <= 2) || (ON("send") && is_connection(fd)) ||
           ((ON("write") || (ON("sync") && fcntl(fd, F_GETFL) & O_DSYNC)) && is_file(fd));
}

FAILING(ssize_t, read, (int fd, void *to, size_t n), (fd, to, n), ON("read") && is_file(fd))
FAILING(ssize_t, pread64, (int fd, void *to, size_t n, off64_t at), (fd, to, n, at), ON("read") && is_file(fd))
FAILING(ssize_t, write, (int fd, const void *from, size_t n), (fd, from, n), strikes_write(fd))
FAILING(ssize_t, pwrite64, (int fd, const void *from, size_t n, off64_t at), (fd, from, n, at), strikes_write(fd))
FAILING(int, fsync, (int fd), (fd), ON("sync") && is_file(fd))
FAILING(int, fdatasync, (int fd), (fd), ON("sync") && is_file(fd))
FAILING(int, rename, (const char *from, const char *to), (from, to), ON("rename") && is_below(from))
FAILING(int, unlink, (const char *path), (path), ON("remove") && is_below(path))
FAILING(int, statx, (int at, const char *path, int flags, unsigned mask, struct statx *to), (at, path, flags, mask, to),
        ON("stat") && (is_below(path) || is_file(at)))
FAILING(int, socket, (int domain, int type, int protocol), (domain, type, protocol), ON("socket"))
FAILING(int, accept4, (int fd, __SOCKADDR_ARG from, socklen_t *n, int flags), (fd, from, n, flags), ON("socket"))
FAILING(int, bind, (int fd, __CONST_SOCKADDR_ARG at, socklen_t n), (fd, at, n), ON("bind"))
FAILING(int, connect, (int fd, __CONST_SOCKADDR_ARG to, socklen_t n), (fd, to, n), ON("connect"))

int open64(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = va_arg(rest, int);
    va_end(rest);
    int strikes = (ON("open") || (ON("open-to-write") && flags & O_ACCMODE)) && is_below(path);
    return strikes && fails() ? -1 : REAL(open64)(path, flags, mode);
}

DIR *opendir(const char *path) { return ON("open") && is_below(path) && fails() ? 0 : REAL(opendir)(path); }

static size_t bytes_of(const struct iovec *parts, size_t count) {
    return count ? parts->iov_len + bytes_of(parts + 1, count - 1) : 0;
}

#define SENDING(name, parameters, arguments, bytes)                      \
    ssize_t name parameters {                                            \
        if (NAMED("mute") && is_silent(fd)) return bytes;                \
        return strikes_write(fd) && fails() ? -1 : REAL(name) arguments; \
    }

SENDING(writev, (int fd, const struct iovec *parts, int count), (fd, parts, count), bytes_of(parts, count))
SENDING(sendmsg, (int fd, const struct msghdr *all, int flags), (fd, all, flags), bytes_of(all->msg_iov, all->msg_iovlen))
SENDING(send, (int fd, const void *from, size_t n, int flags), (fd, from, n, flags), n)

ssize_t recv(int fd, void *to, size_t n, int flags) {
    if (NAMED("deaf") && is_silent(fd)) {
        // Its end gets through: epoll tells of it anyway.
        ssize_t got;
        while ((got = REAL(recv)(fd, to, n, 0)) > 0) continue;
        return got;
    }
    return ON("receive") && is_connection(fd) && fails() ? -1 : REAL(recv)(fd, to, n, flags);
}

void *malloc(size_t n) {
    extern void *__libc_malloc(size_t);
    return ON("malloc") && fails() ? 0 : __libc_malloc(n);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *how, void *(*run)(void *), void *with) {
    return ON("thread") && fails() ? error : REAL(pthread_create)(thread, how, run, with);
}

// A process that only reads other clocks counts as struck too: the jump is there for it to see.
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = REAL(clock_gettime)(clock, time), years = ON("future") - ON("past");
    if (years) shared[1] = 1;
    if (clock == CLOCK_REALTIME) time->tv_sec += years * 365 * 86400;
    return result;
}

int getaddrinfo(const char *name, const char *port, const struct addrinfo *hints, struct addrinfo **found) {
    if (ON("name")) return fails() ? EAI_NONAME : EAI_AGAIN;
    char address[32] = "";
    return readlink(name, address, sizeof address - 1) > 0 ? REAL(getaddrinfo)(address, port, hints, found) : EAI_NONAME;
}
