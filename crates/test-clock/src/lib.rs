//! Replaces the monotonic clock of a test's thread, so that a busy machine causes no timeouts.
//!
//! Tokio's paused time does not affect `std::time::Instant`, and needs a second build of tokio and
//! its dependents. This crate instead defines `clock_gettime` and `epoll_wait` in the binary that
//! links it, so use it only as a dev-dependency. Threads without a [`TestClock`] keep the real time.

#![cfg(target_os = "linux")]

mod system;
#[cfg(test)]
mod tests;
mod threads;

use std::cell::Cell;
use std::marker::PhantomData;
use std::time::{Duration, Instant};

/// Controls `Instant::now` and tokio's timers on the current thread until it is dropped.
#[derive(Debug)]
#[must_use = "the real clock returns when this guard is dropped"]
pub struct TestClock {
    _not_send: PhantomData<*const ()>,
}

/// The source of a thread's time. Idle time is never ahead of real time, so a thread can return to
/// real time without going backward.
#[derive(Clone, Copy, Debug)]
enum Source {
    Real,
    Idle { now: Duration, waits_for_threads: bool },
}

thread_local! {
    static SOURCE: Cell<Source> = const { Cell::new(Source::Real) };
}

impl TestClock {
    /// Starts a clock that advances only when the runtime has nothing to do until its next timer.
    /// Computation and loopback traffic take no time. A runtime must be of the current-thread
    /// flavor. Without a runtime, the clock stands still.
    pub fn idle_time() -> Self {
        Self::start_idle(false)
    }

    /// Like [`TestClock::idle_time`], but work on the process's other threads takes no time either.
    pub fn idle_time_of_all_threads() -> Self {
        Self::start_idle(true)
    }

    fn start_idle(waits_for_threads: bool) -> Self {
        SOURCE.set(Source::Idle { now: system::real_time(), waits_for_threads });
        assert!(Instant::now().elapsed().is_zero(), "the linker has not replaced clock_gettime");

        Self { _not_send: PhantomData }
    }
}

impl Drop for TestClock {
    fn drop(&mut self) {
        SOURCE.set(Source::Real);
    }
}

/// Returns the time on this thread's test clock, if it has one.
fn now() -> Option<Duration> {
    match SOURCE.get() {
        Source::Real => None,
        Source::Idle { now, .. } => Some(now),
    }
}

/// Handles a wait that has timed out: advances an idle clock, unless a last `poll` finds events.
/// Returns the number of events.
fn finish_wait(timeout: Duration, poll: impl FnOnce() -> i32) -> i32 {
    let Source::Idle { now, waits_for_threads } = SOURCE.get() else { return 0 };
    if waits_for_threads {
        threads::wait_until_others_sleep();
    }

    let events = poll();
    if events == 0 {
        SOURCE.set(Source::Idle { now: now + timeout, waits_for_threads });
    }

    events
}
