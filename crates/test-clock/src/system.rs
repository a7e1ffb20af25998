//! The replacements of libc's functions, and the kernel's clock.

#![expect(unsafe_code, reason = "the replaced functions have the C ABI")]

use std::time::Duration;

use libc::{c_int, clockid_t, epoll_event, timespec};

pub(crate) fn real_time() -> Duration {
    let mut time = timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    unsafe { libc::syscall(libc::SYS_clock_gettime, libc::CLOCK_MONOTONIC, &raw mut time) };

    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Must not allocate, because allocators read the clock.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    if clock == libc::CLOCK_MONOTONIC
        && let Some(now) = crate::now()
    {
        let now = timespec { tv_sec: now.as_secs() as _, tv_nsec: now.subsec_nanos().into() };
        // SAFETY: the caller passes a pointer that is valid for writes.
        unsafe { time.write(now) };
        return 0;
    }

    // SAFETY: the system call has the same requirements as this function.
    unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) as c_int }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: c_int,
    events: *mut epoll_event,
    events_max: c_int,
    timeout_ms: c_int,
) -> c_int {
    // SAFETY: without a signal mask, `epoll_pwait` has the same requirements as this function.
    let wait =
        |millis| unsafe { libc::epoll_pwait(epoll, events, events_max, millis, std::ptr::null()) };

    let is_skipped = timeout_ms > 0 && crate::skips_waits();
    let count = wait(if is_skipped { 0 } else { timeout_ms });
    if count != 0 || timeout_ms <= 0 {
        return count;
    }

    crate::finish_wait(Duration::from_millis(timeout_ms as u64), || wait(0))
}
