//! Reservations: locks that keep keys unchanged while a transaction's writes are computed from them.
//!
//! A reservation is a set of prepares that only read, and that are never committed. Each partition is
//! its own home, so no other partition's failure can delay its recovery. The transaction that follows
//! replaces the reservation's locks with its own, and no waiting command comes in between.
//!
//! A reservation affects only progress. It can be recovered at any time, so the transaction still
//! needs a condition on every key that it has read.

use placement::PartitionId;

use super::{Action, Coordinator, Outcome, Participant, Phase, Progress, Setback};
use crate::faults::Faults;
use crate::partition::transaction::{Priority, TransactionId, Verdict};
use crate::partition::{Command, Write};
use crate::transaction::Transaction;
use crate::transaction::part::Part;

/// A reservation follows a conflict, so a parallel attempt without a priority would probably fail.
/// It is worth trying only with more partitions than this.
const ORDERED_PARTITIONS_MAX: usize = 8;

/// The locks of a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Reservation {
    id: TransactionId,
    priority: Option<Priority>,
    /// In ascending order.
    partitions: Vec<PartitionId>,
}

impl Reservation {
    /// Returns the commands that release the locks.
    pub fn release(self) -> impl Iterator<Item = (PartitionId, Command)> {
        let release = move |partition| (partition, Verdict::Aborted.resolve(self.id, partition));
        self.partitions.into_iter().map(release)
    }
}

impl Coordinator {
    /// Creates a coordinator that locks keys, and responds with [`Outcome::Committed`] and the results
    /// of `reads`. Call [`Coordinator::take_reservation`] then.
    ///
    /// # Panics
    /// Panics if there are no operations, or if an operation writes.
    #[must_use]
    pub fn reserving(
        reads: Vec<Write>,
        partition_of: impl Fn(&[u8]) -> PartitionId,
        lock_ttl_ms: u64,
    ) -> Self {
        let transaction = Transaction { writes: reads, idempotency_key: None };
        assert!(transaction.is_read_only(), "a reservation only reads");
        let mut this = Self::new(transaction, partition_of, lock_ttl_ms, Faults::NONE);
        let empty = Part { writes: Vec::new(), positions: Vec::new(), ..this.home };
        let part = std::mem::replace(&mut this.home, empty);
        this.participants.push(Participant { part, progress: Progress::Idle });
        let is_ordered = this.participants.len() <= ORDERED_PARTITIONS_MAX;
        Self { is_reserving: true, is_ordered, ..this }
    }

    /// Returns the locks that a [reserving](Coordinator::reserving) coordinator has acquired.
    pub fn take_reservation(&mut self) -> Option<Reservation> {
        self.reservation.take_if(|_| self.is_reserving)
    }

    /// Makes the first attempt take over a reservation's locks. The coordinator releases them in
    /// any case.
    #[must_use]
    pub fn replacing(self, reservation: Reservation) -> Self {
        // No prepare is ordered, because the reservation has locks in higher partitions.
        Self {
            priority: reservation.priority,
            reservation: Some(reservation),
            is_ordered: false,
            ..self
        }
    }

    /// Ends a reserving coordinator whose prepares have all succeeded.
    pub(super) fn finish_reserving(&mut self, actions: &mut Vec<Action>) {
        let partitions = self.participants.iter().map(|it| it.part.partition).collect();
        self.reservation = Some(Reservation { id: self.id, priority: self.priority, partitions });
        self.phase = Phase::Done;
        self.respond(Outcome::Committed(self.results()), actions);
    }

    /// Ends an attempt that can no longer commit. The next attempt takes over its remaining locks, so
    /// that they do not go to younger transactions.
    pub(super) fn restart(&mut self, actions: &mut Vec<Action>) {
        self.participants.iter_mut().for_each(|it| it.progress = Progress::Idle);
        self.release(actions);
        let partitions = self.participants.iter().map(|it| it.part.partition).collect();
        self.reservation = Some(Reservation { id: self.id, priority: self.priority, partitions });
        let partition = self.home.partition;
        if self.has_timed_out {
            return self.abandon(partition, actions);
        }
        self.phase = Phase::Paused(partition);
        actions.push(Action::Retry { partition, setback: Setback::Conflict });
    }

    /// Returns the ID that a step in `partition` must replace.
    pub(super) fn replaced_in(&self, partition: PartitionId) -> Option<TransactionId> {
        let reservation = self.reservation.as_ref()?;
        reservation.partitions.binary_search(&partition).is_ok().then_some(reservation.id)
    }

    /// Notes that a prepare has released the locks that it replaces.
    pub(super) fn note_replaced(&mut self, partition: PartitionId) {
        if let Some(reservation) = &mut self.reservation {
            reservation.partitions.retain(|it| *it != partition);
        }
    }

    /// Releases the reservation in the partitions that the transaction does not use.
    pub(super) fn release_unused(&mut self, actions: &mut Vec<Action>) {
        let Some(Reservation { id, priority, partitions }) = self.reservation.take() else {
            return;
        };
        let (used, unused) =
            partitions.into_iter().partition(|it| self.partitions().any(|used| used == *it));
        self.reservation = Some(Reservation { id, priority, partitions: used });
        release(Reservation { id, priority, partitions: unused }, actions);
    }
}

pub(super) fn release(reservation: Reservation, actions: &mut Vec<Action>) {
    let action = |(partition, command)| Action::Release { partition, command };
    actions.extend(reservation.release().map(action));
}
