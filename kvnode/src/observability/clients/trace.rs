//! Records where the time of the current request goes.
//!
//! The trace is local to the request's task, so any layer can add to it. Outside a request, the functions
//! here do nothing.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

/// A shorter call is not recorded, so that a fast request allocates nothing.
const TIMED_MIN: Duration = Duration::from_millis(1);

tokio::task_local! {
    static CURRENT: RefCell<Trace>;
}

#[derive(Debug, Default)]
pub struct Trace {
    /// When the body had arrived. A client's upload is not the node's latency.
    pub received_at: Option<Instant>,
    /// The first key, or the prefix of a listing.
    pub key: Option<Bytes>,
    pub operations: Option<usize>,
    /// Shared with the tasks that work for the request.
    times: Option<Arc<Mutex<Times>>>,
}

#[derive(Debug, Default)]
struct Times {
    micros: [u32; Phase::ALL.len()],
    /// Time up to here belongs to a phase. Concurrent calls must not count twice.
    counted_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Syncing,
    Replicating,
    Applying,
    Admission,
    Reading,
    /// A call to a leader that has returned no breakdown.
    Executing,
}

impl Phase {
    const ALL: [Self; 6] = [
        Self::Syncing,
        Self::Replicating,
        Self::Applying,
        Self::Admission,
        Self::Reading,
        Self::Executing,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Syncing => "syncing",
            Self::Replicating => "replicating",
            Self::Applying => "applying",
            Self::Admission => "admission",
            Self::Reading => "reading",
            Self::Executing => "executing",
        }
    }
}

impl Trace {
    /// Divides a request's latency. What no phase explains is queueing.
    #[must_use]
    pub fn breakdown(&self, took: Duration) -> Vec<(&'static str, Duration)> {
        let micros = self.times.as_ref().map(|times| times.lock().micros).unwrap_or_default();
        let time = |phase: Phase| Duration::from_micros(micros[phase as usize].into());
        let (of_commit, others) = Phase::ALL.split_at(3);
        let has_commit = of_commit.iter().any(|phase| !time(*phase).is_zero());

        let of_commit = of_commit.iter().filter(|_| has_commit);
        let others = others.iter().filter(|phase| time(**phase).as_millis() > 0);
        let phases = of_commit.chain(others).map(|phase| (phase.name(), time(*phase)));

        let queueing = took.saturating_sub(Phase::ALL.into_iter().map(time).sum());
        [("queueing", queueing)].into_iter().chain(phases).collect()
    }

    /// Adds consecutive phases that end at `now`, as far as their time is not counted yet.
    fn add(&mut self, phases: &[(Phase, Duration)], now: Instant) {
        let mut times = self.times.get_or_insert_default().lock();
        let mut uncounted =
            times.counted_until.replace(now).map_or(Duration::MAX, |until| now - until);

        for &(phase, time) in phases.iter().rev() {
            let time = time.min(uncounted);
            uncounted -= time;

            let sum = &mut times.micros[phase as usize];
            *sum = sum.saturating_add(time.as_micros().try_into().unwrap_or(u32::MAX));
        }
    }
}

/// Runs a request with a new trace.
pub async fn run<F: Future>(request: Pin<&mut F>) -> (F::Output, Trace) {
    let mut traced = pin!(CURRENT.scope(RefCell::default(), request));
    let output = traced.as_mut().await;
    (output, traced.take_value().unwrap_or_default().into_inner())
}

/// Makes a new task add its phases to the current request's trace.
pub fn propagate<F: Future>(task: F) -> impl Future<Output = F::Output> {
    let mut of_task = Trace::default();
    update(|trace| of_task.times = Some(Arc::clone(trace.times.get_or_insert_default())));
    CURRENT.scope(RefCell::new(of_task), task)
}

/// Takes the current request's trace so far.
#[must_use]
pub fn take() -> Trace {
    CURRENT.try_with(RefCell::take).unwrap_or_default()
}

pub fn update(change: impl FnOnce(&mut Trace)) {
    let _ = CURRENT.try_with(|trace| change(&mut trace.borrow_mut()));
}

/// Records consecutive phases that have just ended.
pub fn note(phases: &[(Phase, Duration)]) {
    update(|trace| trace.add(phases, Instant::now()));
}

/// Records a phase when it is dropped, so a call that times out counts too.
#[derive(Debug)]
pub struct Timer {
    phase: Phase,
    began: Instant,
}

impl Timer {
    #[must_use]
    pub fn start(phase: Phase) -> Self {
        Self { phase, began: Instant::now() }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        let now = Instant::now();
        if now - self.began >= TIMED_MIN {
            update(|trace| trace.add(&[(self.phase, now - self.began)], now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_commits_add_up_and_concurrent_commits_count_once() {
        let millis = Duration::from_millis;
        let start = Instant::now();
        let commit = [(Phase::Syncing, millis(300)), (Phase::Replicating, millis(100))];

        let mut trace = Trace::default();
        trace.add(&[(Phase::Admission, millis(50))], start + millis(50));
        for end in [500, 500, 510, 950] {
            trace.add(&commit, start + millis(end));
        }

        let expected = [
            ("queueing", 140),
            ("syncing", 600),
            ("replicating", 210),
            ("applying", 0),
            ("admission", 50),
        ];
        assert_eq!(
            trace.breakdown(millis(1000)),
            expected.map(|(name, time)| (name, millis(time)))
        );
    }
}
