// Gives a program's disk a limited speed: a sync takes the time for the bytes that were written since the last one.
// The benchmark loads it with LD_PRELOAD.
#include <pthread.h>
#include <stdatomic.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

static const long BYTES_PER_US = 5;
static const long SYNC_US = 2000;

static atomic_long unsynced;
static pthread_mutex_t disk = PTHREAD_MUTEX_INITIALIZER;

static ssize_t counted(int file, ssize_t written) {
  struct stat about;
  // The log is a file, too, but it is never synced.
  if (written > 0 && file > STDERR_FILENO && fstat(file, &about) == 0 && S_ISREG(about.st_mode)) unsynced += written;
  return written;
}

ssize_t write(int file, const void *bytes, size_t size) { return counted(file, syscall(SYS_write, file, bytes, size)); }

ssize_t writev(int file, const struct iovec *parts, int count) {
  return counted(file, syscall(SYS_writev, file, parts, count));
}

ssize_t pwrite64(int file, const void *bytes, size_t size, off_t at) {
  return counted(file, syscall(SYS_pwrite64, file, bytes, size, at));
}

// The real disk is left out, so that its speed doesn't count.
int fsync(int file) {
  (void)file;
  pthread_mutex_lock(&disk);
  usleep(SYNC_US + atomic_exchange(&unsynced, 0) / BYTES_PER_US);
  pthread_mutex_unlock(&disk);
  return 0;
}

int fdatasync(int file) { return fsync(file); }
