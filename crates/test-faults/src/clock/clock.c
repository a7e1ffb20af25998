/*
 * Shifts the wall clock of a process, and makes its monotonic clocks lag. clock.rs may change the
 * control file at any time.
 *
 * rustix calls the vDSO instead of libc, so the vDSO's clock_gettime is overwritten with a jump.
 * The kernel keeps the real time, so absolute timeouts are converted back.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NANOS_PER_SECOND 1000000000

static struct {
    _Atomic int64_t wall_shift_nanos;
    _Atomic int64_t monotonic_shift_nanos;
    _Atomic int64_t boot_shift_nanos;
    _Atomic int64_t is_vdso_patched;
} *control;

/* Needs no dlsym, which an allocator's first calls come too early for. Returns -errno on failure. */
static long kernel(long number, const long arguments[6]) {
#if defined(__x86_64__)
    register long fourth __asm__("r10") = arguments[3];
    register long fifth __asm__("r8") = arguments[4];
    register long sixth __asm__("r9") = arguments[5];
    __asm__ volatile("syscall"
                     : "+a"(number)
                     : "D"(arguments[0]), "S"(arguments[1]), "d"(arguments[2]), "r"(fourth),
                       "r"(fifth), "r"(sixth)
                     : "rcx", "r11", "memory");
    return number;
#elif defined(__aarch64__)
    register long call __asm__("x8") = number;
    register long first __asm__("x0") = arguments[0];
    register long second __asm__("x1") = arguments[1];
    register long third __asm__("x2") = arguments[2];
    register long fourth __asm__("x3") = arguments[3];
    register long fifth __asm__("x4") = arguments[4];
    register long sixth __asm__("x5") = arguments[5];
    __asm__ volatile("svc 0"
                     : "+r"(first)
                     : "r"(call), "r"(second), "r"(third), "r"(fourth), "r"(fifth), "r"(sixth)
                     : "memory");
    return first;
#else
#error "the clock shim supports x86-64 and AArch64"
#endif
}

static long with_errno(long result) {
    if (result >= 0 || result < -4095) return result;
    errno = (int)-result;
    return -1;
}

static int64_t shift_of(clockid_t clock) {
    if (control == NULL) return 0;
    switch (clock) {
    case CLOCK_REALTIME:
        return control->wall_shift_nanos;
    case CLOCK_MONOTONIC:
    case CLOCK_MONOTONIC_COARSE:
    case CLOCK_MONOTONIC_RAW:
        return control->monotonic_shift_nanos;
    case CLOCK_BOOTTIME:
        return control->boot_shift_nanos;
    default:
        return 0;
    }
}

static struct timespec plus(struct timespec time, int64_t nanos) {
    /* A timeout that never ends must not overflow. */
    if (time.tv_sec > INT64_MAX / 2) return time;

    int64_t sum = time.tv_nsec + nanos;
    int64_t seconds = sum / NANOS_PER_SECOND - (sum % NANOS_PER_SECOND < 0);
    return (struct timespec){time.tv_sec + seconds, sum - seconds * NANOS_PER_SECOND};
}

static int read_clock(clockid_t clock, struct timespec *time) {
    /* A pause between the two readings would make the clock jump. */
    for (;;) {
        int64_t shift = shift_of(clock);
        long result = kernel(SYS_clock_gettime, (long[6]){clock, (long)time});
        if (result != 0) return (int)result;
        if (shift != shift_of(clock)) continue;

        *time = plus(*time, shift);
        return 0;
    }
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    return (int)with_errno(read_clock(clock, time));
}

/* Rust's standard library waits through this function. */
long syscall(long number, ...) {
    long arguments[6];
    va_list rest;
    va_start(rest, number);
    for (int at = 0; at < 6; at++) arguments[at] = va_arg(rest, long);
    va_end(rest);

    struct timespec real;
    int operation = (int)arguments[1] & ~FUTEX_PRIVATE_FLAG;
    if (number == SYS_futex && operation == FUTEX_WAIT_BITSET && arguments[3] != 0) {
        real = plus(*(struct timespec *)arguments[3], -shift_of(CLOCK_MONOTONIC));
        arguments[3] = (long)&real;
    }
    return with_errno(kernel(number, arguments));
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    struct timespec real = plus(*time, flags & TIMER_ABSTIME ? -shift_of(clock) : 0);
    return (int)-kernel(SYS_clock_nanosleep, (long[6]){clock, flags, (long)&real, (long)left});
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock,
                           const struct timespec *time) {
    __typeof__(pthread_cond_clockwait) *wait = dlsym(RTLD_NEXT, "pthread_cond_clockwait");
    struct timespec real = plus(*time, -shift_of(clock));
    return wait(condition, mutex, clock, &real);
}

/* Returns whether the vDSO now jumps to read_clock. */
static int patch_vdso(void) {
#if defined(__x86_64__)
    const char *name = "__vdso_clock_gettime";
    /* movabs rax, target; jmp rax */
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
    const size_t target_at = 2;
#else
    const char *name = "__kernel_clock_gettime";
    /* ldr x16, target; br x16 */
    unsigned char jump[16] = {0x50, 0x00, 0x00, 0x58, 0x00, 0x02, 0x1f, 0xd6};
    const size_t target_at = 8;
#endif
    uintptr_t target = (uintptr_t)read_clock;
    memcpy(jump + target_at, &target, sizeof target);

    void *vdso = dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD);
    void *function = vdso == NULL ? NULL : dlsym(vdso, name);
    if (function == NULL) return 0;

    /* As for a debugger's breakpoint, the kernel gives the process its own copy of the page. */
    int memory = open("/proc/self/mem", O_WRONLY | O_CLOEXEC);
    long written = kernel(SYS_pwrite64, (long[6]){memory, (long)jump, sizeof jump, (long)function});
    close(memory);
    return written == sizeof jump;
}

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("RINGKV_CLOCK_CONTROL");
    int file = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    void *mapped = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) abort();
    close(file);

    control = mapped;
    control->is_vdso_patched = patch_vdso();
}
