//! Faults that outlast every timeout: machines that are paused with their clocks, and requests that wait
//! for minutes.

use std::ops::Range;

use kvcore::{GroupId, Level};

use super::clients::{Attempt, ClientOperation};
use super::profile::{MILLIS, SECONDS, Setup};
use super::report::Violation;
use super::rng::Rng;
use super::world::{SimEvent, World};

const PAUSE: Range<u64> = 300 * MILLIS..6 * SECONDS;
/// How long after a pause the peers' messages arrive, if they are late.
const LATENESS: Range<u64> = 10 * MILLIS..2 * SECONDS;
/// Long enough for a resumed machine to catch up, so that only a minority lags.
const PAUSE_INTERVAL: Range<u64> = 3 * SECONDS..6 * SECONDS;
const REQUEST_DELAY: Range<u64> = SECONDS..150 * SECONDS;

/// The state of these faults. They have their own random numbers, so that they do not change a seed's
/// other faults.
#[derive(Debug)]
pub struct Delays {
    rng: Rng,
    next_pause: u64,
    /// When the nemesis delays requests. Only some runs do, because they must wait for them.
    requests_due: Option<u64>,
    requests: Option<RequestDelay>,
    /// When the last delayed request arrives.
    last_arrival: u64,
}

#[derive(Clone, Copy, Debug)]
struct RequestDelay {
    node: usize,
    until: u64,
    delay: u64,
}

impl Delays {
    #[must_use]
    pub fn new(setup: &Setup) -> Self {
        let mut rng = Rng::new(setup.seed ^ (0xde1a << 40));
        let next_pause = rng.within(&PAUSE_INTERVAL);
        let requests_due = rng.chance(400).then(|| rng.within(&(0..setup.profile.length / 2)));
        Self { rng, next_pause, requests_due, requests: None, last_arrival: 0 }
    }
}

impl World {
    /// Injects the faults that are due. The last release trusts the clocks, and so do leases.
    pub(super) fn inject_long_delays(&mut self) {
        if !self.setup.has_long_delays || self.setup.level < Level::CONFIRMED_READS {
            return;
        }

        // Only in these runs may a second wall clock be wrong.
        let may_pause = self.wall_clocks.faults.are_random() && !self.setup.has_leases;
        if may_pause && self.now >= self.delays.next_pause {
            let node = self.draw_busy_node();
            let rng = &mut self.delays.rng;
            let length = rng.within(&PAUSE);
            let lateness = if rng.chance(700) { rng.within(&LATENESS) } else { 0 };
            self.delays.next_pause = self.now + length + lateness + rng.within(&PAUSE_INTERVAL);
            self.pause_machine(node, length, lateness);
        }

        if self.delays.requests_due.take_if(|due| *due <= self.now).is_some() {
            let node = self.draw_busy_node();
            let delay = self.delays.rng.within(&REQUEST_DELAY);
            self.delay_requests(node, SECONDS, delay);
        }
    }

    /// Returns the leader of a random key, or else any node.
    fn draw_busy_node(&mut self) -> usize {
        let key = self.delays.rng.index(self.keys.len());
        let any = self.delays.rng.index(self.nodes.len());
        self.leader(GroupId::of_partition(self.keys[key].partition)).unwrap_or(any)
    }

    /// Pauses a machine with its monotonic and wall clocks for `length`, as a hypervisor does. Its peers'
    /// messages arrive `lateness` after it has resumed, so it handles the waiting requests first. Its wall
    /// clock stays behind.
    pub fn pause_machine(&mut self, node: usize, length: u64, lateness: u64) {
        if !self.nodes[node].is_running() {
            return;
        }
        self.counters.machine_pauses += 1;
        self.pause(node, length, false);
        self.nodes[node].clock.stop(self.now);
        self.network.hold(node, self.now + length + lateness);
    }

    /// Lets the clocks of a machine run on, if they were stopped.
    pub(super) fn resume_clocks(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        let missed = node.clock.resume(self.now);
        node.wall_error_ms -= (missed / MILLIS).cast_signed();
    }

    /// Makes the clients' writes that reach a node within `period` wait for `delay`, as in a socket or a
    /// proxy. A write with an idempotency key also fails over to the next node.
    pub fn delay_requests(&mut self, node: usize, period: u64, delay: u64) {
        self.delays.requests = Some(RequestDelay { node, until: self.now + period, delay });
    }

    /// Hands an attempt to its node, unless it is delayed.
    pub(super) fn deliver_request(&mut self, node: usize, attempt: Attempt) {
        let request = &self.requests[attempt.request];
        let is_write = request.operation != ClientOperation::Read;
        let fails_over = request.has_idempotency_key;
        let fault = self.delays.requests.filter(|it| it.node == node && self.now < it.until);
        let Some(RequestDelay { delay, .. }) = fault.filter(|_| is_write) else {
            return self.request_arrives(node, attempt);
        };

        self.counters.requests_delayed += 1;
        self.delays.last_arrival = self.delays.last_arrival.max(self.now + delay);
        self.after(delay, SimEvent::DelayedRequestArrives { node, attempt });
        if fails_over {
            self.requests[attempt.request].has_delayed_attempt = true;
            let node = (node + 1) % self.nodes.len();
            self.after(MILLIS, SimEvent::RequestArrives { node, attempt });
        }
    }

    /// Runs until all delayed requests have arrived.
    pub(super) fn await_delayed_requests(&mut self) -> Result<(), Violation> {
        self.delays.requests = None;
        match self.delays.last_arrival.checked_sub(self.now) {
            Some(left) => self.run_for(left),
            None => Ok(()),
        }
    }
}
