// Shifts the wall clock of a process by the seconds in the file RINGKV_CLOCK_SHIFT, which may change at any time.
// Monotonic clocks are unchanged.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile long long *shift_seconds;

__attribute__((constructor)) static void map_shift(void) {
    const char *path = getenv("RINGKV_CLOCK_SHIFT");
    int file = path ? open(path, O_RDONLY) : -1;
    void *mapped = mmap(NULL, sizeof *shift_seconds, PROT_READ, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    close(file);
    shift_seconds = mapped;
}

// Uses the system call, because allocators read the clock before dlsym may be called.
int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && shift_seconds) time->tv_sec += *shift_seconds;
    return result;
}
