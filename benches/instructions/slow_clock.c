// Slows down the time of a process, so that a node under callgrind seems about as fast as it really is.
//
// Otherwise its timers would fire fifty times as often for each request, and it would take itself for overloaded.
// SLOW_CLOCK names a file of eight bytes, which all processes of a ring share. Once it is not zero, it has the moment
// since which time is slow, in nanoseconds of CLOCK_MONOTONIC.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { FACTOR = 200, SECOND = 1000000000 };

static const int64_t never;
static const volatile int64_t *since = &never;

// Calls the function of the C library that this one replaces.
#define REAL(name) ({ static typeof(name) *real; real ?: (real = dlsym(RTLD_NEXT, #name)); })

__attribute__((constructor)) static void map_file(void) {
    since = mmap(NULL, sizeof *since, PROT_READ, MAP_SHARED, open(getenv("SLOW_CLOCK"), O_RDONLY | O_CLOEXEC), 0);
    if (since == MAP_FAILED) abort();
}

static int64_t nanoseconds(const struct timespec *time) { return time->tv_sec * SECOND + time->tv_nsec; }

// The time from `start` on, stretched.
static struct timespec stretched(const struct timespec *time, int64_t start) {
    __int128 all = start + ((__int128)time->tv_sec * SECOND + time->tv_nsec - start) * FACTOR;
    if (all < 0) return *time;
    if (all > INT64_MAX) all = INT64_MAX;
    return (struct timespec){all / SECOND, all % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = REAL(clock_gettime)(clock, time);
    if (failed || !*since || (clock != CLOCK_MONOTONIC && clock != CLOCK_REALTIME)) return failed;
    struct timespec steady = *time;
    if (clock == CLOCK_REALTIME) REAL(clock_gettime)(CLOCK_MONOTONIC, &steady);
    int64_t passed = nanoseconds(&steady) - *since;
    int64_t shown = nanoseconds(time) - (passed > 0 ? passed - passed / FACTOR : 0);
    *time = (struct timespec){shown / SECOND, shown % SECOND};
    return 0;
}

int epoll_wait(int poller, struct epoll_event *events, int most, int timeout_ms) {
    if (*since && timeout_ms > 0) timeout_ms = timeout_ms < INT_MAX / FACTOR ? timeout_ms * FACTOR : INT_MAX;
    return REAL(epoll_wait)(poller, events, most, timeout_ms);
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    struct timespec longer = *since ? stretched(time, 0) : *time;
    return REAL(nanosleep)(&longer, left);
}

// Rust's threads wait through this function.
long syscall(long number, ...) {
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int at = 0; at < 6; at++) arguments[at] = va_arg(list, long);
    va_end(list);
    struct timespec timeout;
    int command = arguments[1] & FUTEX_CMD_MASK;
    if (number == SYS_futex && *since && arguments[3] && (command == FUTEX_WAIT || command == FUTEX_WAIT_BITSET)) {
        timeout = stretched((struct timespec *)arguments[3], command == FUTEX_WAIT ? 0 : *since);
        arguments[3] = (long)&timeout;
    }
    return REAL(syscall)(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
