/* A library that is preloaded into a node. Each sync takes the number of milliseconds in the file $SLOW_DISK, eight
   bytes in native byte order. A sync that waits notices when the number changes. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { STEP_MS = 10 };

static volatile long long *takes_ms;

__attribute__((constructor)) static void begin(void) {
    const char *path = getenv("SLOW_DISK");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    void *map = file < 0 ? MAP_FAILED : mmap(0, sizeof *takes_ms, PROT_READ, MAP_SHARED, file, 0);
    if (map == MAP_FAILED) abort();
    takes_ms = map;
}

static int slowly(long call, int file) {
    for (long long waited = 0; waited < *takes_ms; waited += STEP_MS) usleep(STEP_MS * 1000);
    return syscall(call, file);
}

int fsync(int file) { return slowly(SYS_fsync, file); }

int fdatasync(int file) { return slowly(SYS_fdatasync, file); }
