// The same slow disk for a program in Go, which makes its system calls without libc. A seccomp filter passes them to
// threads of this library instead.
#include "slow_disk.c"

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>

// More than the syncs that etcd makes at a time, so that its writes to sockets don't wait for them.
enum { THREADS = 8 };

static int listener;
static pthread_barrier_t has_listener;

static void *serve(void *unused) {
  (void)unused;
  sigset_t all;
  sigfillset(&all);
  pthread_sigmask(SIG_BLOCK, &all, NULL);
  pthread_barrier_wait(&has_listener);
  for (;;) {
    struct seccomp_notif call = {0};
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) != 0) continue;
    struct seccomp_notif_resp reply = {.id = call.id};
    if (call.data.nr == SYS_fsync || call.data.nr == SYS_fdatasync) {
      fsync(call.data.args[0]);
    } else {
      counted(call.data.args[0], call.data.args[2]);
      reply.flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE;
    }
    ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &reply);
  }
}

#define NOTIFY(number) \
  BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, number, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

// The threads start before the filter exists, so it doesn't apply to them.
__attribute__((constructor)) static void start(void) {
  pthread_barrier_init(&has_listener, NULL, THREADS + 1);
  pthread_t thread;
  for (int at = 0; at < THREADS; at++) pthread_create(&thread, NULL, serve, NULL);
  struct sock_filter rules[] = {
      BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
      NOTIFY(SYS_write), NOTIFY(SYS_pwrite64), NOTIFY(SYS_fsync), NOTIFY(SYS_fdatasync),
      BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
  };
  struct sock_fprog filter = {sizeof rules / sizeof *rules, rules};
  prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0);
  listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
  if (listener < 0) abort();
  pthread_barrier_wait(&has_listener);
}
