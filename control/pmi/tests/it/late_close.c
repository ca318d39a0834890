/* A library for LD_PRELOAD. The program waits a second before it ends its session with the PMIx server. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stddef.h>
#include <unistd.h>

int PMIx_Finalize(const void *settings, size_t count) {
    int (*finalize)(const void *, size_t) = dlsym(dlopen("libpmix.so.2", RTLD_LAZY), "PMIx_Finalize");
    sleep(1);
    return finalize(settings, count);
}
