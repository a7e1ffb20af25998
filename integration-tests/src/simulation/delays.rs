//! Faults that outlast every timeout: machines that are paused with their clocks, and requests that wait
//! for minutes.

use super::clients::{Attempt, ClientOperation};
use super::profile::MILLIS;
use super::report::Violation;
use super::world::{SimEvent, World};

/// The state of the faults that delay requests.
#[derive(Debug, Default)]
pub struct Delays {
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

impl World {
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
