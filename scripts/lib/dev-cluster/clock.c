// A library for LD_PRELOAD that shifts a program's wall clock. libfaketime hangs clusterd at its start.
//
// DEV_CLUSTER_CLOCK names a symbolic link whose target is the shift in seconds. A link is replaced atomically and read
// with one system call, so all threads and processes see a step at the same moment.
//
// gettimeofday is not shifted, because RocksDB uses it for deadlines that the kernel compares with the real clock.
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long shift_seconds(void) {
    const char *link = getenv("DEV_CLUSTER_CLOCK");
    char text[32] = "";
    return link && readlink(link, text, sizeof text - 1) > 0 ? atol(text) : 0;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    // dlsym would find libc's function, but it may allocate, and the allocator reads the clock.
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) now->tv_sec += shift_seconds();
    return result;
}

time_t time(time_t *seconds) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (seconds) *seconds = now.tv_sec;
    return now.tv_sec;
}
