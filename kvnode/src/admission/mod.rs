//! Admits requests with several operations on the node that receives them, by their cost (ADR 44).
//!
//! Each kind and size of request has a lane: a queue, and a [`ConcurrencyWindow`] that limits the work in
//! progress. A request waits in its lane before any of its operations starts, so it can be rejected
//! whole. Single-key requests never wait here. If they slow the node down, the windows shrink, but each
//! lane keeps running. Within a lane, the clients take turns.

mod cost;
mod queue;
#[cfg(test)]
mod tests;
mod ticket;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvcore::cluster::AccessTokenId;
use kvcore::settings::{ELECTION_TIMEOUT, scaled};
use parking_lot::Mutex;
use retry::ConcurrencyWindow;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;

use self::cost::{Class, Size};
pub use self::cost::{Cost, Kind};
use self::queue::{Queue, Waiter};
pub use self::ticket::Ticket;
use self::ticket::{Activity, AdmittedRequest};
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
/// How long a waiter that has timed out is evidence of a backlog.
const TIMEOUT_MEMORY: Duration = Duration::from_secs(1);

/// The token of a request. Requests without one count as one client.
pub type Client = Option<AccessTokenId>;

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
    /// The memory of each client that has admitted requests.
    memory_by_client: BTreeMap<Client, usize>,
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
    queue: Queue,
    window: ConcurrencyWindow,
    /// The number of requests that hold memory, whether or not the window counts them.
    admitted: usize,
    /// When the slowest recent bulk work was completed, and its latency.
    slowest: Option<(Instant, Duration)>,
    /// When a waiter has last timed out, and its request's timeout.
    timed_out: Option<(Instant, Duration)>,
}

impl Admission {
    #[must_use]
    pub fn new(memory: &Memory) -> Self {
        let memory = memory.pool(Purpose::Operations).clone();
        let timing = Timing { commit: Duration::ZERO, election_timeout: ELECTION_TIMEOUT };
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());

        Self(Arc::new(Shared {
            state: Mutex::new(State {
                lanes: BTreeMap::new(),
                timing,
                memory_by_client: BTreeMap::new(),
            }),
            outage_memory: Pool::new(memory.limit() / 4),
            memory,
            pipeline_turns: Semaphore::new(threads),
        }))
    }

    /// Admits a request with this timeout, if that needs no waiting.
    #[must_use]
    pub fn try_admit(&self, client: Client, cost: Cost, timeout: Duration) -> Option<Ticket> {
        let mut state = self.0.state.lock();
        let is_first = state.lanes.entry(cost.class()).or_default().queue.is_empty();

        let may_start = is_first && self.fits(&state, client, cost, timeout);
        may_start.then(|| self.start(&mut state, client, cost, timeout))
    }

    /// Waits until a request with this timeout may start. Drop the future to leave the queue.
    pub async fn admit(&self, client: Client, cost: Cost, timeout: Duration) -> Ticket {
        let _timer = Timer::start(Phase::Admission);
        let (reply, ticket) = oneshot::channel();

        let waiter = Waiter { cost, timeout, arrived: Instant::now(), reply };
        self.update(cost.class(), |lane| lane.queue.push(client, waiter));
        ticket.await.expect("a waiter is dropped only after its receiver")
    }

    /// Returns whether a small request would only wait for half of its timeout, and then be rejected. A flood
    /// of such waiters would take the CPU time that the admitted requests need.
    #[must_use]
    pub fn is_backlogged(&self, client: Client, cost: Cost, timeout: Duration) -> bool {
        let state = self.0.state.lock();
        let Some(lane) = state.lanes.get(&cost.class()) else { return false };
        let Some((at, missed_timeout)) = lane.timed_out else { return false };

        // Until a similar request has timed out, the queue may be a burst for which the window still grows.
        let now = Instant::now();
        let has_evidence = now - at < TIMEOUT_MEMORY && timeout <= 2 * missed_timeout;
        let queued = lane.queue.len_of(client);
        cost.is_small()
            && has_evidence
            && !lane.window.starts_within(queued, cost.units(), timeout / 2, now)
    }

    /// Records that a request with this timeout could not start in time.
    pub fn note_timeout(&self, cost: Cost, timeout: Duration) {
        self.update(cost.class(), |lane| lane.timed_out = Some((Instant::now(), timeout)));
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

        let mut started = Vec::new();
        while let Some((class, client)) = self.next_turn(&mut state) {
            let lane = state.lanes.get_mut(&class).expect("the lane has a waiter");
            let is_small = class.size <= Size::Small;
            let latency = if is_small { lane.window.latency(now) } else { lane.latency_max(now) };
            let waiter = lane.queue.take(client, latency, now).expect("the client has a waiter");

            let time_left = waiter.time_left(now);
            let ticket = self.start(&mut state, client, waiter.cost, time_left);
            started.push((waiter.reply, ticket));
        }

        // A ticket whose request has just left is dropped here, which takes the lock.
        drop(state);
        for (reply, ticket) in started {
            let _ = reply.send(ticket);
        }
    }

    /// Finds each lane's next client that may start a request. Returns the one that has waited longest.
    fn next_turn(&self, state: &mut State) -> Option<(Class, Client)> {
        state.lanes.values_mut().for_each(|lane| lane.queue.remove_cancelled());

        let fits = |(client, waiter): &(Client, &Waiter)| {
            self.fits(state, *client, waiter.cost, waiter.timeout)
        };
        let ready = state.lanes.values().filter_map(|lane| lane.queue.in_turn().find(fits));
        let (client, waiter) = ready.min_by_key(|(_, waiter)| waiter.arrived)?;
        Some((waiter.cost.class(), client))
    }

    /// The request's lane must exist.
    fn fits(&self, state: &State, client: Client, cost: Cost, timeout: Duration) -> bool {
        let lane = &state.lanes[&cost.class()];
        // The limits on connections and streams bound the memory of small requests.
        let has_memory =
            cost.is_small() || lane.admitted == 0 || self.has_memory_for(state, client);

        let now = Instant::now();
        let units_min = if lane.latency_max(now) > AGE_MAX / 2 { 0 } else { UNITS_MIN };
        has_memory && lane.window.is_open(state.timing.target(cost, timeout), units_min, now)
    }

    /// Paused requests keep their memory. If other clients' requests fill it, a client with far less than
    /// its share may overdraw it by half.
    fn has_memory_for(&self, state: &State, client: Client) -> bool {
        let memory = &self.0.memory;
        if !memory.is_full() {
            return true;
        }

        let own = state.memory_by_client.get(&client).copied();
        let clients = state.memory_by_client.len() + usize::from(own.is_none());
        let share = state.memory_by_client.values().sum::<usize>() / clients;
        own.unwrap_or(0) < share / 2 && memory.used() < memory.limit() / 2 * 3
    }

    fn start(&self, state: &mut State, client: Client, cost: Cost, time_left: Duration) -> Ticket {
        let memory = self.charge(cost.memory_bytes());
        *state.memory_by_client.entry(client).or_default() += memory.bytes();

        let started = Instant::now();
        let lane = state.lanes.entry(cost.class()).or_default();
        lane.admitted += 1;
        let id = lane.window.start(cost.units(), started);

        let request = AdmittedRequest {
            admission: self.clone(),
            class: cost.class(),
            client,
            id,
            started,
            time_left,
            time_allowed: lane.time_allowed(started),
            memory,
            outage_memory: OnceLock::new(),
            activity: Activity::default(),
        };
        Ticket::new(Arc::new(request), cost.units())
    }
}

impl State {
    /// Notes the end of a request.
    fn release(&mut self, class: Class, client: Client, memory_bytes: usize) {
        self.lanes.entry(class).or_default().admitted -= 1;

        let held = self.memory_by_client.entry(client).or_default();
        *held -= memory_bytes;
        if *held == 0 {
            self.memory_by_client.remove(&client);
        }
    }
}

impl Lane {
    fn complete(&mut self, request: &AdmittedRequest, units: usize, now: Instant) {
        let latency = request.latency(now);
        // A request that has waited for most of its time may have been rejected without any work.
        if now - request.started - latency > request.time_left / 2 {
            return self.window.remove(request.id, units);
        }

        self.window.complete(request.id, units, now);
        if request.class.size <= Size::Small {
            return;
        }

        // A request that runs until its deadline may have done no work at all.
        let is_in_time = now - request.started < request.time_left / 10 * 9;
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
        let longest = scaled(TARGET_MAX, self.election_timeout);

        // Small requests share their log entries and messages only if many are in progress. Under
        // overload the newest waiter starts, so it has twice this time.
        if cost.is_small() {
            return longest.min(timeout / 2);
        }

        // Bulk work may wait for half of its timeout, and needs a margin in the other half.
        longest.min(timeout / 4).min(BULK_DELAY + COMMITS_PER_REQUEST * self.commit)
    }
}
