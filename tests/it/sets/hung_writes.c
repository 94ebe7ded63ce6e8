/* A library that is preloaded into a node. Its writes into the journal wait while the file `hangs-PID` exists in its
   working directory. */
#define _GNU_SOURCE
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { LOOK_AGAIN_US = 10000 };

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    char name[32];
    snprintf(name, sizeof name, "hangs-%d", getpid());
    while (access(name, F_OK) == 0) usleep(LOOK_AGAIN_US);
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}
