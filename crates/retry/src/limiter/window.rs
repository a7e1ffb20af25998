//! Counts requests for callers that queue what the [`Limiter`] has no space for.
//!
//! A request can pause, complete in parts, or stop counting because it is stuck.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::{Limiter, Work};

/// Numbers the requests of a window in the order of their starts.
pub type RequestId = u64;

/// The requests in progress. The caller chooses the unit of work.
#[derive(Debug, Default)]
pub struct ConcurrencyWindow {
    requests: BTreeMap<RequestId, Request>,
    /// The requests that do not count for now. Each has the time at which it was paused.
    paused: BTreeMap<RequestId, (Request, Instant)>,
    last_id: RequestId,
    units: usize,
    limiter: Limiter,
}

#[derive(Debug)]
struct Request {
    started: Instant,
    /// The units that still count.
    units: usize,
}

impl ConcurrencyWindow {
    /// Returns whether a request that starts now would take at most about `target`.
    /// The window has space for `units_min`, unless even that has proved far too slow.
    #[must_use]
    pub fn is_open(&self, target: Duration, units_min: usize, now: Instant) -> bool {
        let work = Work { requests: self.requests.len(), units: self.units };
        self.limiter.has_space(work, target, units_min, now)
    }

    /// Returns whether a request behind `queued` requests of `units` each would start within `wait`.
    #[must_use]
    pub fn starts_within(&self, queued: usize, units: usize, wait: Duration, now: Instant) -> bool {
        // The completions of the next round start as many requests as are in progress.
        let work = Work { requests: queued, units: queued * units };
        self.limiter.has_space(work, wait, self.units, now)
    }

    /// Returns how long a request takes once it has started.
    #[must_use]
    pub fn latency(&self, now: Instant) -> Duration {
        self.limiter.latency(now)
    }

    /// Counts a request, whether or not the window is open.
    pub fn start(&mut self, units: usize, now: Instant) -> RequestId {
        self.last_id += 1;
        self.units += units;
        self.requests.insert(self.last_id, Request { started: now, units });
        self.last_id
    }

    /// Stops counting a request until it is resumed.
    pub fn pause(&mut self, id: RequestId, now: Instant) {
        if let Some(request) = self.requests.remove(&id) {
            self.units -= request.units;
            self.paused.insert(id, (request, now));
        }
    }

    /// Counts a paused request again, whether or not the window is open. Returns the length of the pause,
    /// which is no part of the request's latency.
    pub fn resume(&mut self, id: RequestId, now: Instant) -> Duration {
        let Some((mut request, paused_at)) = self.paused.remove(&id) else { return Duration::ZERO };
        let pause = now - paused_at;

        request.started += pause;
        self.units += request.units;
        self.requests.insert(id, request);
        pause
    }

    /// Records that a request has completed some of its units.
    pub fn complete(&mut self, id: RequestId, units: usize, now: Instant) {
        let started = self.requests.get(&id).map(|request| request.started);
        self.remove(id, units);

        if let Some(started) = started {
            self.limiter.record(units, now - started, self.requests.len(), now);
        }
    }

    /// Stops counting some of a request's units.
    pub fn remove(&mut self, id: RequestId, units: usize) {
        if let Some((request, _)) = self.paused.get_mut(&id) {
            request.units -= units;
            if request.units == 0 {
                self.paused.remove(&id);
            }
        }

        let Some(request) = self.requests.get_mut(&id) else { return };
        request.units -= units;
        self.units -= units;

        if request.units == 0 {
            self.requests.remove(&id);
        }
    }

    /// Forgets the requests that are older than `age_max`.
    pub fn expire(&mut self, age_max: Duration, now: Instant) {
        while let Some(oldest) = self.requests.first_entry()
            && now - oldest.get().started > age_max
        {
            self.units -= oldest.remove().units;
        }
    }
}
