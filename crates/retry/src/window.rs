//! Limits the work in progress to the work that was completed within the last target latency.
//!
//! By Little's law, the work then takes about that long, wherever its bottleneck is. Like TCP's window,
//! the limit starts small, and doubles with every round of requests that are faster than the target.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// One request can use the CPUs while another waits for the disks.
const REQUESTS_MIN: usize = 2;
/// Requests that take this many times their target disprove the minimum size of the window.
const SLOW_FACTOR: u32 = 3;
/// Completions within this time share an entry.
const COMPLETIONS_STEP: Duration = Duration::from_millis(10);

/// Numbers the requests of a window in the order of their starts.
pub type RequestId = u64;

/// The requests in progress, and the recent completions. The caller chooses the unit of work.
#[derive(Debug, Default)]
pub struct ConcurrencyWindow {
    requests: BTreeMap<RequestId, Request>,
    /// The requests that do not count for now. Each has the time at which it was paused.
    paused: BTreeMap<RequestId, (Request, Instant)>,
    last_id: RequestId,
    units: usize,
    /// How long the last completed work has taken.
    last_latency: Duration,
    /// Newest first.
    completions: VecDeque<Completed>,
}

#[derive(Debug)]
struct Request {
    started: Instant,
    target: Duration,
    /// The units that still count.
    units: usize,
}

#[derive(Debug)]
struct Completed {
    at: Instant,
    units: usize,
}

impl ConcurrencyWindow {
    /// Returns whether a request that starts now would take at most about `target`.
    /// The window has space for `units_min`, unless even that has proved far too slow.
    #[must_use]
    pub fn is_open(&self, target: Duration, units_min: usize, now: Instant) -> bool {
        let share_of_min = (SLOW_FACTOR * target).div_duration_f64(self.last_latency).min(1.0);
        let requests_min = if share_of_min < 1.0 { 1 } else { REQUESTS_MIN };
        if self.requests.len() < requests_min
            || (self.units as f64) < units_min as f64 * share_of_min
        {
            return true;
        }

        let recent = self.completions.iter().take_while(|completed| now - completed.at < target);
        self.units < recent.map(|completed| completed.units).sum()
    }

    /// Counts a request, whether or not the window is open.
    pub fn start(&mut self, units: usize, target: Duration, now: Instant) -> RequestId {
        self.last_id += 1;
        self.units += units;
        self.requests.insert(self.last_id, Request { started: now, target, units });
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
        let request = self.requests.get(&id).map(|request| (request.started, request.target));
        self.remove(id, units);
        let Some((started, target)) = request else { return };
        self.last_latency = now - started;

        // Requests that share log entries complete together, however long they have taken.
        let share_in_time = target.div_duration_f64(self.last_latency).min(1.0);
        let units = (units as f64 * share_in_time).round() as usize;

        match self.completions.front_mut() {
            Some(newest) if now - newest.at < COMPLETIONS_STEP => newest.units += units,
            Some(_) | None => self.completions.push_front(Completed { at: now, units }),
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

    /// Forgets the requests and completions that are older than `age_max`.
    pub fn expire(&mut self, age_max: Duration, now: Instant) {
        while let Some(oldest) = self.requests.first_entry()
            && now - oldest.get().started > age_max
        {
            self.units -= oldest.remove().units;
        }

        while self.completions.back().is_some_and(|completed| now - completed.at > age_max) {
            self.completions.pop_back();
        }
    }
}
