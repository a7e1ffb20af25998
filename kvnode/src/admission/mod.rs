//! Admits requests with several operations on the node that receives them, by their cost (ADR 44).
//!
//! Each kind and size of request has a lane: a queue, and a [`Window`] that limits the work in
//! progress. A request waits in its lane before any of its operations starts, so it can be rejected
//! whole. Single-key requests never wait here. If they slow the node down, the windows shrink, but each
//! lane keeps running.

mod cost;
#[cfg(test)]
mod tests;
mod ticket;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvcore::settings::{ELECTION_TIMEOUT, scaled};
use parking_lot::Mutex;
use retry::Window;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;

use self::cost::{Class, Size};
pub use self::cost::{Cost, Kind};
use self::ticket::AdmittedRequest;
pub use self::ticket::{
    Ticket, is_admitted, may_wait_in_outage, note_election, note_waiting, time_allowed,
};
use crate::observability::clients::trace::{Phase, Timer};
use crate::runtime::memory::{Memory, Permit, Pool, Purpose};

/// The time that bulk work may spend in queues after its admission. Single writes share those queues.
const BULK_DELAY: Duration = Duration::from_millis(100);
/// A transaction takes about as long as this many commits in a row.
const COMMITS_PER_REQUEST: u32 = 4;
/// The longest target latency. Scaled with the election timeout.
const TARGET_MAX: Duration = Duration::from_millis(500);
/// The initial window: what a small fraction of one core completes within [`BULK_DELAY`].
const UNITS_MIN: usize = 1500;
/// An older request waits for a hung node or a lock. Scaled with the election timeout.
const AGE_MAX: Duration = Duration::from_secs(2);
/// How long a lane remembers its slowest request.
const LATENCY_MEMORY: Duration = Duration::from_secs(10);

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct Admission(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    memory: Pool,
    /// The share of `memory` for the requests that wait for unavailable partitions.
    outage_memory: Pool,
    pipeline_turns: Semaphore,
}

#[derive(Debug)]
struct State {
    lanes: BTreeMap<Class, Lane>,
    timing: Timing,
}

/// The times that distance and hardware impose without any load.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// A round trip and a disk sync.
    pub commit: Duration,
    pub election_timeout: Duration,
}

#[derive(Debug, Default)]
struct Lane {
    queue: VecDeque<Waiter>,
    window: Window,
    /// The number of requests that hold memory, whether or not the window counts them.
    admitted: usize,
    /// When the slowest recent bulk work was completed, and its latency.
    slowest: Option<(Instant, Duration)>,
    /// The latency of the last small request.
    last_latency: Duration,
}

#[derive(Debug)]
struct Waiter {
    cost: Cost,
    timeout: Duration,
    arrived: Instant,
    reply: oneshot::Sender<Ticket>,
}

impl Admission {
    #[must_use]
    pub fn new(memory: &Memory) -> Self {
        let memory = memory.pool(Purpose::Operations).clone();
        let timing = Timing { commit: Duration::ZERO, election_timeout: ELECTION_TIMEOUT };
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());

        Self(Arc::new(Shared {
            state: Mutex::new(State { lanes: BTreeMap::new(), timing }),
            outage_memory: Pool::new(memory.limit() / 4),
            memory,
            pipeline_turns: Semaphore::new(threads),
        }))
    }

    /// Admits a request with this timeout, if that needs no waiting.
    #[must_use]
    pub fn try_admit(&self, cost: Cost, timeout: Duration) -> Option<Ticket> {
        let mut state = self.0.state.lock();
        let target = state.timing.target(cost, timeout);
        let lane = state.lanes.entry(cost.class()).or_default();

        let may_start = lane.queue.is_empty() && self.fits(lane, cost, target);
        may_start.then(|| self.start(lane, cost, target, timeout))
    }

    /// Waits until a request with this timeout may start. Drop the future to leave the queue.
    pub async fn admit(&self, cost: Cost, timeout: Duration) -> Ticket {
        let _timer = Timer::start(Phase::Admission);
        let (reply, ticket) = oneshot::channel();

        let waiter = Waiter { cost, timeout, arrived: Instant::now(), reply };
        self.update(cost.class(), |lane| lane.queue.push_back(waiter));
        ticket.await.expect("a waiter is dropped only after its receiver")
    }

    /// Lets the other ready tasks run. Of all pipelines that call this, only one for each thread
    /// resumes in each round of the scheduler.
    pub async fn yield_to_requests(&self) {
        let _turn = self.0.pipeline_turns.acquire().await;
        yield_now().await;
    }

    /// Counts memory that an admitted request needs beyond its cost.
    pub fn charge(&self, bytes: usize) -> Permit {
        self.0.memory.charge(bytes)
    }

    /// Returns the number of requests in the queues.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.0.state.lock().lanes.values().map(|lane| lane.queue.len()).sum()
    }

    /// Updates the timing, and admits the requests that only wait for stuck work. Call it every second.
    pub fn tick(&self, timing: Timing) {
        self.change(|state| state.timing = timing);
    }

    fn update(&self, class: Class, update: impl FnOnce(&mut Lane)) {
        self.change(|state| update(state.lanes.entry(class).or_default()));
    }

    /// Changes the state, and starts the requests that fit afterward.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.state.lock();
        change(&mut state);

        let now = Instant::now();
        let age_max = scaled(AGE_MAX, state.timing.election_timeout);
        state.lanes.values_mut().for_each(|lane| lane.expire(age_max, now));

        let timing = state.timing;
        let mut started = Vec::new();
        while let Some(lane) = self.next_lane(&mut state) {
            let waiter = lane.take_waiter(now).expect("the lane has a waiter");
            let target = timing.target(waiter.cost, waiter.timeout);
            let time_left = waiter.time_left(now);
            started.push((waiter.reply, self.start(lane, waiter.cost, target, time_left)));
        }

        // A ticket whose request has just left is dropped here, which takes the lock.
        drop(state);
        for (reply, ticket) in started {
            let _ = reply.send(ticket);
        }
    }

    /// Returns the lane of the oldest waiter that may start.
    fn next_lane<'a>(&self, state: &'a mut State) -> Option<&'a mut Lane> {
        for lane in state.lanes.values_mut() {
            while lane.queue.pop_front_if(|waiter| waiter.reply.is_closed()).is_some() {}
        }

        let timing = state.timing;
        let is_ready = |lane: &&mut Lane| {
            let Some(&Waiter { cost, timeout, .. }) = lane.queue.front() else { return false };
            self.fits(lane, cost, timing.target(cost, timeout))
        };
        state.lanes.values_mut().filter(is_ready).min_by_key(|lane| lane.queue[0].arrived)
    }

    fn fits(&self, lane: &Lane, cost: Cost, target: Duration) -> bool {
        // The limits on connections and streams bound the memory of small requests.
        let has_memory = cost.is_small() || lane.admitted == 0 || !self.0.memory.is_full();

        let now = Instant::now();
        let units_min = if lane.latency_max(now) > AGE_MAX / 2 { 0 } else { UNITS_MIN };
        has_memory && lane.window.is_open(target, units_min, now)
    }

    fn start(&self, lane: &mut Lane, cost: Cost, target: Duration, time_left: Duration) -> Ticket {
        let started = Instant::now();
        lane.admitted += 1;
        let id = lane.window.start(cost.units(), target, started);

        let request = AdmittedRequest {
            admission: self.clone(),
            class: cost.class(),
            id,
            started,
            time_left,
            time_allowed: lane.time_allowed(started),
            memory: self.charge(cost.memory_bytes()),
            outage_memory: OnceLock::new(),
        };
        Ticket::new(Arc::new(request), cost.units())
    }
}

impl Waiter {
    fn time_left(&self, now: Instant) -> Duration {
        self.timeout.saturating_sub(now - self.arrived)
    }

    fn can_finish(&self, latency: Duration, now: Instant) -> bool {
        // Only a pipelined command stays for more than half of its timeout, which starts with its admission.
        let has_no_deadline = now - self.arrived > self.timeout / 3 * 2;
        has_no_deadline || self.time_left(now) >= 2 * latency
    }
}

impl Lane {
    /// Takes the oldest waiter that can finish in time, or else the one with the most time. The others
    /// are rejected as not applied, instead of ending with unknown outcomes.
    fn take_waiter(&mut self, now: Instant) -> Option<Waiter> {
        let latency = self.latency_max(now).max(self.last_latency);
        let waiters =
            || self.queue.iter().enumerate().filter(|(_, waiter)| !waiter.reply.is_closed());

        let chosen = waiters()
            .find(|(_, waiter)| waiter.can_finish(latency, now))
            .or_else(|| waiters().max_by_key(|(_, waiter)| waiter.time_left(now)));
        self.queue.remove(chosen.map_or(0, |(index, _)| index))
    }

    fn complete(&mut self, request: &AdmittedRequest, units: usize, now: Instant) {
        self.window.complete(request.id, units, now);

        let latency = now - request.started;
        if request.class.size <= Size::Small {
            self.last_latency = latency;
            return;
        }

        // A request that runs until its deadline may have done no work at all.
        let is_in_time = latency < request.time_left / 10 * 9;
        if is_in_time && latency > self.latency_max(now) {
            self.slowest = Some((now, latency));
        }
    }

    fn latency_max(&self, now: Instant) -> Duration {
        let recent = self.slowest.filter(|(at, _)| now - *at < LATENCY_MEMORY);
        recent.map_or(Duration::ZERO, |(_, latency)| latency)
    }

    /// Returns how long a request may take before it is more likely stuck than slow.
    fn time_allowed(&self, now: Instant) -> Duration {
        3 * self.latency_max(now)
    }

    /// Stops counting stuck requests. Slow requests must keep counting, or their replacements would
    /// make them slower still.
    fn expire(&mut self, age_max: Duration, now: Instant) {
        self.window.expire(age_max.max(self.time_allowed(now)), now);
    }
}

impl Timing {
    /// Returns how long a request should take once it has started.
    fn target(self, cost: Cost, timeout: Duration) -> Duration {
        // A request may wait for half of its timeout, and needs a margin in the other half.
        let longest = scaled(TARGET_MAX, self.election_timeout).min(timeout / 4);

        // Small requests share their log entries and messages only if many are in progress.
        if cost.is_small() {
            return longest;
        }
        longest.min(BULK_DELAY + COMMITS_PER_REQUEST * self.commit)
    }
}
