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

/// The source of a thread's time.
#[derive(Clone, Copy, Debug)]
enum Source {
    Real,
    Idle { now: Duration, wait: Wait },
}

/// What an idle runtime waits for before its clock advances to the next timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Nothing,
    /// The clock is never ahead of real time, so the thread can return to it without going backward.
    RealTime,
    RealTimeAndThreads,
}

thread_local! {
    static SOURCE: Cell<Source> = const { Cell::new(Source::Real) };
}

impl TestClock {
    /// Starts a clock that advances only when the runtime has nothing to do until its next timer.
    /// Computation and loopback traffic take no time. A runtime must be of the current-thread
    /// flavor. Without a runtime, the clock stands still.
    pub fn idle_time() -> Self {
        Self::start_idle(Wait::RealTime)
    }

    /// Like [`TestClock::idle_time`], but work on the process's other threads takes no time either.
    pub fn idle_time_of_all_threads() -> Self {
        Self::start_idle(Wait::RealTimeAndThreads)
    }

    /// Like [`TestClock::idle_time`], but jumps to the next timer without waiting. Use it only for
    /// a whole test that has no I/O and no other threads.
    pub fn fast_forward() -> Self {
        Self::start_idle(Wait::Nothing)
    }

    fn start_idle(wait: Wait) -> Self {
        SOURCE.set(Source::Idle { now: system::real_time(), wait });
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

fn skips_waits() -> bool {
    matches!(SOURCE.get(), Source::Idle { wait: Wait::Nothing, .. })
}

/// Handles a wait that has timed out: advances an idle clock, unless a last `poll` finds events.
/// Returns the number of events.
fn finish_wait(timeout: Duration, poll: impl FnOnce() -> i32) -> i32 {
    let Source::Idle { now, wait } = SOURCE.get() else { return 0 };
    if wait == Wait::RealTimeAndThreads {
        threads::wait_until_others_sleep();
    }

    let events = poll();
    if events == 0 {
        SOURCE.set(Source::Idle { now: now + timeout, wait });
    }

    events
}
