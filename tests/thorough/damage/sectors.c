/* A library that is preloaded into a node. Reads fail at the sectors that the file $BAD_SECTORS lists. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { SECTOR = 4096 };

/* An entry of the list. If the kernel's cache has the sector, only direct reads fail. */
struct sector {
    int64_t inode, at, is_cached;
};

/* How many of these bytes come before the first bad sector; -1 with an error if none does. */
static ssize_t readable(int file, off64_t at, ssize_t bytes) {
    struct stat about;
    if (fstat(file, &about) || !S_ISREG(about.st_mode)) return bytes;
    int list = open(getenv("BAD_SECTORS"), O_RDONLY | O_CLOEXEC);
    if (list < 0) return bytes;
    int is_direct = fcntl(file, F_GETFL) & O_DIRECT;
    struct sector bad;
    while (bytes > 0 && syscall(SYS_read, list, &bad, sizeof bad) == sizeof bad) {
        int64_t start = bad.at / SECTOR * SECTOR;
        if (bad.inode != (int64_t)about.st_ino || (bad.is_cached && !is_direct)) continue;
        if (at < start + SECTOR && at + bytes > start) bytes = at < start && !is_direct ? start - at : -1;
    }
    close(list);
    errno = is_direct ? ENODATA : EIO;
    return bytes;
}

ssize_t read(int file, void *to, size_t bytes) {
    ssize_t good = readable(file, lseek64(file, 0, SEEK_CUR), bytes);
    return good < 0 ? -1 : syscall(SYS_read, file, to, good);
}

ssize_t pread64(int file, void *to, size_t bytes, off64_t at) {
    ssize_t good = readable(file, at, bytes);
    return good < 0 ? -1 : syscall(SYS_pread64, file, to, good, at);
}

ssize_t copy_file_range(int from, off64_t *at, int to, off64_t *to_at, size_t bytes, unsigned flags) {
    ssize_t good = readable(from, at ? *at : lseek64(from, 0, SEEK_CUR), bytes);
    return good < 0 ? -1 : syscall(SYS_copy_file_range, from, at, to, to_at, good, flags);
}
