//! An admitted request's share of its window and of the memory.
//!
//! A request counts in its window only while it is active: it runs, or holds a [`Working`] guard for a call
//! to a disk or a peer. Any other wait, as for a latch, a quota or a client, pauses it.

use std::pin::Pin;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kvcore::routing;
use pin_project_lite::pin_project;
use retry::RequestId;

use super::cost::{Class, Size};
use super::{Admission, Client};
use crate::runtime::memory::Permit;

/// Counts a request, or a part of one, until its last clone is dropped.
#[derive(Clone, Debug)]
pub struct Ticket(Grant);

#[derive(Clone, Debug)]
enum Grant {
    None,
    Unmetered,
    Metered(Arc<Part>),
}

#[derive(Debug)]
struct Part {
    request: Arc<AdmittedRequest>,
    units: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct AdmittedRequest {
    pub admission: Admission,
    pub class: Class,
    pub client: Client,
    pub id: RequestId,
    pub started: Instant,
    /// The time from the start to the deadline.
    pub time_left: Duration,
    pub time_allowed: Duration,
    pub memory: Permit,
    /// Set once the request meets an unavailable partition. `None` if it may not wait for that.
    pub outage_memory: OnceLock<Option<Permit>>,
    pub activity: Activity,
}

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// The number of [`Working`] guards.
    guards: AtomicUsize,
    may_be_paused: AtomicBool,
    paused_micros: AtomicU64,
}

/// Keeps a request in its window while it waits.
#[must_use]
pub struct Working(Option<Arc<AdmittedRequest>>);

pin_project! {
    /// Pauses a request when its future waits without a guard.
    struct Metered<F> {
        #[pin]
        work: F,
        ticket: Ticket,
        // A task that has not started yet waits for the CPU.
        starting: Option<Working>,
    }
}

impl<F: Future> Future for Metered<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let Some(Part { request, .. }) = this.ticket.part() else { return this.work.poll(context) };

        let running = this.starting.take().unwrap_or_else(|| Working::new(request));
        let polled = this.work.poll(context);
        drop(running);

        if polled.is_pending() && request.is_idle() {
            request.activity.may_be_paused.store(true, SeqCst);
            request.update_window();
        }
        polled
    }
}

impl Working {
    fn new(request: &Arc<AdmittedRequest>) -> Self {
        let Activity { guards, may_be_paused, .. } = &request.activity;
        if guards.fetch_add(1, SeqCst) == 0 && may_be_paused.swap(false, SeqCst) {
            request.update_window();
        }
        Self(Some(Arc::clone(request)))
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        if let Some(request) = &self.0 {
            request.activity.guards.fetch_sub(1, SeqCst);
        }
    }
}

impl AdmittedRequest {
    /// Returns the time since the start, without the pauses.
    pub fn latency(&self, now: Instant) -> Duration {
        let paused = Duration::from_micros(self.activity.paused_micros.load(Relaxed));
        (now - self.started).saturating_sub(paused)
    }

    fn is_idle(&self) -> bool {
        self.activity.guards.load(SeqCst) == 0
    }

    /// Pauses or resumes the request. Another thread may be doing the opposite, so this decides under
    /// the lock.
    fn update_window(&self) {
        self.admission.update(self.class, |lane| {
            let now = Instant::now();
            if self.is_idle() {
                return lane.window.pause(self.id, now);
            }
            let pause = lane.window.resume(self.id, now);
            self.activity.paused_micros.fetch_add(pause.as_micros() as u64, Relaxed);
        });
    }
}

impl Ticket {
    /// For a single request, which needs no admission.
    pub const NONE: &Self = &Self(Grant::None);
    /// For the commands of a stream that run one at a time. They only wait for overloaded leaders.
    pub const UNMETERED: Self = Self(Grant::Unmetered);

    pub(super) fn new(request: Arc<AdmittedRequest>, units: usize) -> Self {
        Self(Grant::Metered(Arc::new(Part { request, units: AtomicUsize::new(units) })))
    }

    fn part(&self) -> Option<&Part> {
        match &self.0 {
            Grant::Metered(part) => Some(part),
            Grant::None | Grant::Unmetered => None,
        }
    }

    /// Runs the request's work, and pauses the request whenever the work waits without a guard.
    pub fn run<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let starting = Some(self.working());
        Metered { work, ticket: self.clone(), starting }
    }

    /// Moves the work of `operations` out of the `remaining` operations to a ticket of its own, which
    /// can end or [wait](Self::note_waiting) independently.
    #[must_use]
    pub fn split(&self, operations: usize, remaining: usize) -> Self {
        let Some(part) = self.part() else { return self.clone() };

        let all = part.units.swap(0, Relaxed);
        let moved = all * operations / remaining;
        part.units.fetch_add(all - moved, Relaxed);
        Self::new(Arc::clone(&part.request), moved)
    }

    /// Returns a guard for a call to a disk or a peer.
    pub fn working(&self) -> Working {
        self.part().map_or(Working(None), |part| Working::new(&part.request))
    }

    /// Takes the request out of its window for good, because its calls wait for a leader or for a lock on
    /// another node, and delay no other work. It keeps its memory.
    pub fn note_waiting(&self) {
        let Some(part) = self.part() else { return };
        let AdmittedRequest { admission, class, id, .. } = &*part.request;

        let units = part.units.swap(0, Relaxed);
        if units > 0 {
            admission.update(*class, |lane| lane.window.remove(*id, units));
        }
    }

    /// Returns whether the request's memory fits in the share for unavailable partitions.
    #[must_use]
    pub fn may_wait_in_outage(&self) -> bool {
        let Some(part) = self.part() else { return true };
        let AdmittedRequest { admission, memory, outage_memory, .. } = &*part.request;

        outage_memory
            .get_or_init(|| admission.0.outage_memory.try_reserve(memory.bytes()))
            .is_some()
    }
}

impl routing::Ticket for Ticket {
    fn is_admitted(&self) -> bool {
        !matches!(self.0, Grant::None)
    }

    /// An earlier retry would only repeat work that is still queued.
    fn time_allowed(&self) -> Duration {
        self.part().map_or(Duration::ZERO, |part| part.request.time_allowed)
    }

    fn note_lock_wait(&self) {
        self.note_waiting();
    }

    /// Bulk work keeps counting: all that was admitted in its place would otherwise reach the new leader at
    /// the same time.
    fn note_election(&self) {
        if self.part().is_some_and(|part| part.request.class.size <= Size::Small) {
            self.note_waiting();
        }
    }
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
        let bytes = self.memory.bytes();
        self.memory.shrink_to(0);
        self.admission.change(|state| state.release(self.class, self.client, bytes));
    }
}
