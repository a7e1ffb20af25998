//! An admitted request's share of its window and of the memory.
//!
//! The ticket is the context of all calls that the request makes, so the router finds it with the free
//! functions here. For a single request, which has no ticket, they do nothing.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use retry::RequestId;

use super::Admission;
use super::cost::{Class, Size};
use crate::runtime::memory::Permit;

tokio::task_local! {
    static CURRENT: Option<Ticket>;
}

/// Counts a request, or a part of one, until its last clone is dropped.
#[derive(Clone, Debug)]
pub struct Ticket(Option<Arc<Part>>);

#[derive(Debug)]
struct Part {
    request: Arc<AdmittedRequest>,
    units: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct AdmittedRequest {
    pub admission: Admission,
    pub class: Class,
    pub id: RequestId,
    pub started: Instant,
    /// The time from the start to the deadline.
    pub time_left: Duration,
    pub time_allowed: Duration,
    pub memory: Permit,
    /// Set once the request meets an unavailable partition. `None` if it may not wait for that.
    pub outage_memory: OnceLock<Option<Permit>>,
}

impl Ticket {
    /// For the commands of a stream that run one at a time. They need only [`is_admitted`].
    pub const UNMETERED: Self = Self(None);

    pub(super) fn new(request: Arc<AdmittedRequest>, units: usize) -> Self {
        Self(Some(Arc::new(Part { request, units: AtomicUsize::new(units) })))
    }

    /// Returns the ticket of the request that the calling task executes.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Option::clone).ok().flatten()
    }

    /// Runs the request's work.
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        Self::run_optional(Some(self.clone()), work)
    }

    pub fn run_optional<F: Future>(
        ticket: Option<Self>,
        work: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT.scope(ticket, work)
    }

    /// Moves the work of `operations` out of the `remaining` operations to a ticket of its own, which
    /// can end or [wait](note_waiting) independently.
    #[must_use]
    pub fn split(&self, operations: usize, remaining: usize) -> Self {
        let Some(part) = &self.0 else { return Self::UNMETERED };

        let all = part.units.swap(0, Relaxed);
        let moved = all * operations / remaining;
        part.units.fetch_add(all - moved, Relaxed);
        Self::new(Arc::clone(&part.request), moved)
    }
}

/// Returns whether the current request has been admitted. Its calls then wait for an overloaded leader
/// instead of failing.
#[must_use]
pub fn is_admitted() -> bool {
    Ticket::current().is_some()
}

/// Returns how long the current request's calls may take under the present load. An earlier retry would
/// only repeat work that is still queued.
#[must_use]
pub fn time_allowed() -> Duration {
    let Some(Ticket(Some(part))) = Ticket::current() else { return Duration::ZERO };
    part.request.time_allowed
}

/// Takes the current request out of its window, because it waits for a leader or a lock, and delays no
/// other work. It keeps its memory.
pub fn note_waiting() {
    let Some(Ticket(Some(part))) = Ticket::current() else { return };
    let AdmittedRequest { admission, class, id, .. } = &*part.request;

    let units = part.units.swap(0, Relaxed);
    if units > 0 {
        admission.update(*class, |lane| lane.window.remove(*id, units));
    }
}

/// Like [`note_waiting`], for a wait that will end soon. Bulk work keeps counting: all that was admitted
/// in its place would otherwise reach the new leader at the same time.
pub fn note_election() {
    if let Some(Ticket(Some(part))) = Ticket::current()
        && part.request.class.size <= Size::Small
    {
        note_waiting();
    }
}

/// Returns whether the current request's memory fits in the share for unavailable partitions.
#[must_use]
pub fn may_wait_in_outage() -> bool {
    let Some(Ticket(Some(part))) = Ticket::current() else { return true };
    let AdmittedRequest { admission, memory, outage_memory, .. } = &*part.request;

    outage_memory.get_or_init(|| admission.0.outage_memory.try_reserve(memory.bytes())).is_some()
}

impl Drop for Part {
    fn drop(&mut self) {
        let AdmittedRequest { admission, class, .. } = &*self.request;

        let units = *self.units.get_mut();
        if units > 0 {
            admission.update(*class, |lane| lane.complete(&self.request, units, Instant::now()));
        }
    }
}

impl Drop for AdmittedRequest {
    fn drop(&mut self) {
        self.memory.shrink_to(0);
        self.admission.update(self.class, |lane| lane.admitted -= 1);
    }
}
