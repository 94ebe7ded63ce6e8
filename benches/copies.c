// Counts the bytes that a program copies with memcpy and memmove. benches/peers.sh loads it with LD_PRELOAD.
//
// The count is a number of 8 bytes in the file `copied`, in the program's working directory. Copies that the compiler
// has turned into a few instructions don't count: on x86-64, those of a fixed size up to 128 bytes.
#include <fcntl.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

// The same as memmove in glibc, under a name that this library doesn't replace.
void *__memmove_chk(void *to, const void *from, size_t bytes, size_t room);

static atomic_ullong before_start, *copied = &before_start;

__attribute__((constructor)) static void start(void) {
  int file = open("copied", O_RDWR | O_CREAT | O_TRUNC, 0600);
  if (file < 0 || ftruncate(file, sizeof *copied) != 0) abort();
  copied = mmap(NULL, sizeof *copied, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (copied == MAP_FAILED) abort();
}

void *memmove(void *to, const void *from, size_t bytes) {
  atomic_fetch_add_explicit(copied, bytes, memory_order_relaxed);
  return __memmove_chk(to, from, bytes, bytes);
}

void *memcpy(void *to, const void *from, size_t bytes) { return memmove(to, from, bytes); }
