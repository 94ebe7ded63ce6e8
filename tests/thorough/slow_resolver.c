/* A library that is preloaded into a node. While the file $SLOW_RESOLVER exists, each lookup of a name takes five
   seconds, as when the first name server is dead. While $DEAD_RESOLVER exists, none ends. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdlib.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (access(getenv("SLOW_RESOLVER"), F_OK) == 0) sleep(5);
    const char *dead = getenv("DEAD_RESOLVER");
    while (dead && access(dead, F_OK) == 0) sleep(1);
    return real(name, service, hints, found);
}
