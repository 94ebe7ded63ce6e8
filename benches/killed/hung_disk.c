// Makes a program's disk hang: a sync waits while the file `hangs` exists in the program's working directory.
// The benchmark loads it with LD_PRELOAD.
#include <sys/syscall.h>
#include <unistd.h>

static const useconds_t LOOK_AGAIN_US = 10000;

static void await_disk(void) {
  while (access("hangs", F_OK) == 0) usleep(LOOK_AGAIN_US);
}

int fsync(int file) {
  await_disk();
  return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
  await_disk();
  return syscall(SYS_fdatasync, file);
}
