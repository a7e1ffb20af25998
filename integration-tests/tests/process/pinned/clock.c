// Shifts the wall clock of a process by RINGKV_CLOCK_SHIFT_SECONDS. Monotonic clocks are unchanged.
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long long shift_seconds;

__attribute__((constructor)) static void read_shift(void) {
    const char *text = getenv("RINGKV_CLOCK_SHIFT_SECONDS");
    shift_seconds = text ? atoll(text) : 0;
}

// Uses the system call, because allocators read the clock before dlsym may be called.
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += shift_seconds;
    return result;
}
