//! The coordinator of one transaction: prepare the participants, commit at the home, resolve the
//! participants.
//!
//! With a [`Priority`], every attempt prepares all participants in parallel and waits for their locks.
//! The leaders [wound](TransactionCommand::wounds) younger holders, so transactions cannot deadlock.
//!
//! A node always sets a priority. Only tests omit it, to produce the commands and locks that old logs
//! and stores still have. The first attempt then does not wait, and later attempts prepare the
//! participants one by one in ascending order.
//!
//! The coordinator may abort an attempt on its own only while no commit can take effect: before it
//! has sent one, or after a definite rejection. If a commit is unanswered, only the home decides, except
//! for a [pipeline](Coordinator::allow_partial_effect).

mod commit;
mod partial;
mod prepare;
mod protocol;
mod reservation;

use placement::PartitionId;

pub use self::protocol::{Action, Outcome, Setback, Step, StepError};
pub use self::reservation::Reservation;
use super::Transaction;
use super::part::{Part, read_bytes};
use crate::faults::Faults;
use crate::partition::transaction::{
    CommitIdempotency, Failure, Priority, Ticket, TransactionCommand, TransactionId,
    TransactionOutcome, Verdict,
};
use crate::partition::{Command, Limits, WriteOutcome, WriteResult, fingerprint, tag_of};

/// Coordinates one transaction. Call [`Coordinator::begin`], execute the actions, and report the
/// response to every [`Action::Send`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator {
    /// In ascending order of their partitions.
    participants: Vec<Participant>,
    home: Part,
    idempotency: Option<CommitIdempotency>,
    lock_ttl_ms: u64,
    faults: Faults,
    /// The current attempt.
    id: TransactionId,
    priority: Option<Priority>,
    is_ordered: bool,
    allows_partial_effect: bool,
    /// The size of the values that the driver has memory for.
    read_bytes_max: usize,
    /// The limit on the reads of each prepare in progress.
    read_share: usize,
    phase: Phase,
    /// The first failed operation that this attempt has found.
    failure: Option<Failure>,
    /// Whether an earlier attempt may have taken effect. Only its idempotency key made the retry
    /// safe.
    is_in_doubt: bool,
    /// The number of commits that the home may have aborted because a record had expired.
    expirations: u8,
    has_timed_out: bool,
    has_responded: bool,
    /// Whether the coordinator only acquires `reservation`. All parts are then participants.
    is_reserving: bool,
    /// The reservation that the coordinator has acquired, or the locks that its attempt replaces.
    reservation: Option<Reservation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Participant {
    part: Part,
    progress: Progress,
}

/// How far an attempt has got in a participant.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Progress {
    Idle,
    Preparing,
    Prepared {
        ticket: Ticket,
        valid_until_ms: Option<u64>,
        results: Vec<WriteResult>,
    },
    /// One of its operations has failed.
    Failed,
    Stopped(StepError),
    /// It would read more than its share.
    OverReadLimit,
    Resolving {
        results: Vec<WriteResult>,
    },
    /// `is_confirmed` is `false` if the intent may still exist.
    Resolved {
        results: Vec<WriteResult>,
        is_confirmed: bool,
    },
    /// The prepare is repeated, to find out whether the intent with this ticket still exists.
    Checking(Ticket),
    Checked(Ticket),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    /// Between two attempts. Holds the partition that has stopped the last attempt.
    Paused(PartitionId),
    Preparing,
    Committing,
    /// A commit is unanswered, so the home is asked to abort or to return its decision.
    Aborting,
    /// Holds the results of the home's operations.
    Resolving(Vec<WriteResult>),
    /// The home of a pipeline has not responded to the abort either.
    CheckingIntents,
    Done,
}

impl Coordinator {
    /// Creates a coordinator whose locks become overdue after at least `lock_ttl_ms`.
    ///
    /// # Panics
    /// Panics if the transaction has no operations.
    #[must_use]
    pub fn new(
        transaction: Transaction,
        partition_of: impl Fn(&[u8]) -> PartitionId,
        lock_ttl_ms: u64,
        faults: Faults,
    ) -> Self {
        let Transaction { writes, idempotency_key } = transaction;
        let keyed = idempotency_key.map(|key| (key, fingerprint(&writes)));
        let mut parts = Part::split(writes, partition_of);
        let home = parts.pop().expect("a transaction has an operation");

        let idempotency = keyed.map(|(key, fingerprint)| {
            let first = home.writes.iter().map(|write| &write.key).min().expect("it has a key");
            let scope = tag_of(first);
            CommitIdempotency { key, scope, fingerprint, results: Vec::new() }
        });

        let participant = |part| Participant { part, progress: Progress::Idle };
        Self {
            is_ordered: parts.len() <= 1,
            allows_partial_effect: false,
            participants: parts.into_iter().map(participant).collect(),
            phase: Phase::Paused(home.partition),
            home,
            idempotency,
            lock_ttl_ms,
            faults,
            id: TransactionId::default(),
            priority: None,
            read_bytes_max: Limits::BATCH_READ_BYTES_MAX,
            read_share: 0,
            failure: None,
            is_in_doubt: false,
            expirations: 0,
            has_timed_out: false,
            has_responded: false,
            is_reserving: false,
            reservation: None,
        }
    }

    /// Returns whether a participant can be the home instead. A retry of a request with an idempotency
    /// key must find its record, so it needs the same home on every node.
    #[must_use]
    pub fn may_move_home(&self) -> bool {
        self.idempotency.is_none() && !self.participants.is_empty()
    }

    /// Makes a participant the home, before the first attempt. All attempts then need a priority.
    /// Returns `false` if the partition is no participant.
    pub fn move_home(&mut self, partition: PartitionId) -> bool {
        assert!(self.may_move_home() && self.id == TransactionId::default(), "the home is fixed");
        let mut parts = self.participants.iter_mut().map(|it| &mut it.part);
        let Some(part) = parts.find(|it| it.partition == partition) else { return false };
        std::mem::swap(part, &mut self.home);
        self.participants.sort_by_key(|it| it.part.partition);
        true
    }

    /// Returns the key of each operation with its partition, ending with those of the home.
    pub fn keys(&self) -> impl Iterator<Item = (PartitionId, &[u8])> {
        let parts = self.participants.iter().map(|it| &it.part).chain([&self.home]);
        parts.flat_map(|part| part.writes.iter().map(|write| (part.partition, &write.key[..])))
    }

    /// Returns the transaction's partitions. The last is its home.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.participants.iter().map(|it| it.part.partition).chain([self.home.partition])
    }

    /// Returns whether the transaction can continue after an unanswered commit. If not, the driver
    /// should wait for the commit until the request's deadline.
    #[must_use]
    pub fn survives_lost_commit(&self) -> bool {
        !self.participants.is_empty() || self.idempotency.is_some() || !self.home.changes_keys()
    }

    /// Returns whether the client has its outcome and no response is needed.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Returns whether an attempt is acquiring its locks.
    #[must_use]
    pub fn is_preparing(&self) -> bool {
        self.phase == Phase::Preparing
    }

    /// Returns whether an attempt can hold locks while it waits for others.
    #[must_use]
    pub fn has_several_participants(&self) -> bool {
        self.participants.len() > 1
    }

    /// Returns the keys that the transaction will lock, unless it has locks already.
    pub fn keys_to_lock(&self) -> impl Iterator<Item = &[u8]> {
        let parts = self.participants.iter().filter(|_| self.reservation.is_none());
        parts.flat_map(|it| &it.part.writes).map(|write| &write.key[..])
    }

    #[must_use]
    pub fn has_reads(&self) -> bool {
        self.home.has_reads() || self.participants.iter().any(|it| it.part.has_reads())
    }

    /// Makes the next attempts end with [`Setback::NeedsMemory`] if they read more than this, unless
    /// it is the limit for all transactions.
    pub fn limit_reads(&mut self, bytes_max: usize) {
        self.read_bytes_max = bytes_max;
    }

    /// Lets the coordinator apply the intents after it has reported an unknown outcome, although the home
    /// may not commit. Use it only for writes that share the transaction to keep their order.
    pub fn allow_partial_effect(&mut self) {
        self.allows_partial_effect = true;
    }

    /// Sets the priority between two attempts, unless the transaction has one.
    pub fn prioritize(&mut self, priority: Priority) {
        self.priority.get_or_insert(priority);
        self.is_ordered &= self.participants.len() <= 1;
    }

    /// Renews the locks of an attempt that is still waiting for other partitions.
    #[must_use]
    pub fn renew(&self) -> Vec<Action> {
        if self.priority.is_none() || !matches!(self.phase, Phase::Preparing | Phase::Committing) {
            return Vec::new();
        }
        let step = TransactionCommand::Renew { id: self.id, ttl_ms: self.parallel_ttl_ms() };
        let renew = |it: &Participant| Action::Release {
            partition: it.part.partition,
            command: Command::Transaction(step.clone()),
        };
        let is_prepared = |it: &&Participant| matches!(it.progress, Progress::Prepared { .. });
        self.participants.iter().filter(is_prepared).map(renew).collect()
    }

    /// Handles the notice that an attempt was wounded. If the attempt ran on until its commit, younger
    /// transactions would get the keys that it has lost, and would be wounded in turn.
    pub fn on_wounded(&mut self, id: TransactionId) -> Vec<Action> {
        let mut actions = Vec::new();
        if id == self.id && self.is_preparing() {
            self.restart(&mut actions);
        }
        actions
    }

    /// Begins the first attempt, or the next after an [`Action::Retry`]. The ID must be new.
    pub fn begin(&mut self, id: TransactionId) -> Vec<Action> {
        let mut actions = Vec::new();
        if matches!(self.phase, Phase::Paused(_)) {
            self.id = id;
            self.phase = Phase::Preparing;
            self.failure = None;
            self.release_unused(&mut actions);
            self.prepare_next(&mut actions);
        }
        actions
    }

    /// Notes that the request's deadline has passed. The client gets its outcome now, or with the
    /// responses to a commit or to prepares without a priority, which have that deadline too.
    pub fn time_out(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        self.has_timed_out = true;
        match &self.phase {
            Phase::Paused(partition) => self.abandon(*partition, &mut actions),
            Phase::Aborting => self.respond(Outcome::Unknown, &mut actions),
            Phase::Resolving(_) => self.respond(Outcome::Committed(self.results()), &mut actions),
            Phase::Preparing if self.priority.is_some() => {
                let waiting =
                    self.participants.iter().find(|it| it.progress == Progress::Preparing);
                self.abandon(waiting.map_or(&self.home, |it| &it.part).partition, &mut actions);
            }
            Phase::Preparing | Phase::Committing | Phase::CheckingIntents | Phase::Done => {}
        }
        actions
    }

    /// Handles the response to an [`Action::Send`].
    pub fn on_response(
        &mut self,
        step: Step,
        response: Result<WriteOutcome, StepError>,
    ) -> Vec<Action> {
        let response = response.and_then(StepError::check);
        let mut actions = Vec::new();
        let index = self.participants.binary_search_by_key(&step.partition, |it| it.part.partition);
        match (&self.phase, index) {
            _ if step.id != self.id || matches!(self.phase, Phase::Paused(_) | Phase::Done) => {
                // The prepare of an abandoned attempt may have been applied after its release.
                if let Ok(TransactionOutcome::Prepared { .. }) = response {
                    let command = Verdict::Aborted.resolve(step.id, step.partition);
                    actions.push(Action::Release { partition: step.partition, command });
                }
            }
            (Phase::Preparing, Ok(index)) => self.on_prepared(index, response, &mut actions),
            (Phase::Committing, Err(_)) => self.on_committed(response, &mut actions),
            (Phase::Aborting, Err(_)) => self.on_aborted(response, &mut actions),
            (Phase::Resolving(_), Ok(index)) => self.on_resolved(index, response, &mut actions),
            (Phase::CheckingIntents, Ok(index)) => {
                self.on_intent_checked(index, response, &mut actions)
            }
            _ => {}
        }
        actions
    }

    /// Ends an attempt that a partition has not served.
    fn stop(&mut self, partition: PartitionId, error: StepError, actions: &mut Vec<Action>) {
        let setback = match error {
            StepError::Rejected => return self.abandon(partition, actions),
            StepError::Locked { is_overdue: true } => Setback::OverdueLock,
            StepError::Locked { is_overdue: false } => Setback::Conflict,
            StepError::Unavailable | StepError::Unknown => Setback::Unavailable,
        };
        self.retry(partition, setback, actions);
    }

    fn retry(&mut self, partition: PartitionId, setback: Setback, actions: &mut Vec<Action>) {
        if self.has_timed_out {
            return self.abandon(partition, actions);
        }
        self.release(actions);
        self.phase = Phase::Paused(partition);
        actions.push(Action::Retry { partition, setback });
    }

    fn abandon(&mut self, partition: PartitionId, actions: &mut Vec<Action>) {
        let outcome =
            if self.is_in_doubt { Outcome::Unknown } else { Outcome::NotApplied(partition) };
        self.finish(outcome, actions);
    }

    /// Ends the transaction when no intent of this attempt may be applied.
    fn finish(&mut self, outcome: Outcome, actions: &mut Vec<Action>) {
        self.release(actions);
        self.phase = Phase::Done;
        let is_final = matches!(outcome, Outcome::Failed(_) | Outcome::Replayed(_));
        // Only the idempotency record tells what has become of an earlier attempt.
        let outcome = if self.is_in_doubt && !is_final { Outcome::Unknown } else { outcome };
        self.respond(outcome, actions);
    }

    /// Discards the intents that this attempt may have, and the reservation that it replaces.
    fn release(&mut self, actions: &mut Vec<Action>) {
        if let Some(reservation) = self.reservation.take() {
            reservation::release(reservation, actions);
        }
        for Participant { part, progress } in &mut self.participants {
            let before = std::mem::replace(progress, Progress::Idle);
            if matches!(
                before,
                Progress::Preparing
                    | Progress::Prepared { .. }
                    | Progress::Stopped(StepError::Unknown)
            ) {
                let command = Verdict::Aborted.resolve(self.id, part.partition);
                actions.push(Action::Release { partition: part.partition, command });
            }
        }
    }

    fn respond(&mut self, outcome: Outcome, actions: &mut Vec<Action>) {
        if !std::mem::replace(&mut self.has_responded, true) {
            actions.push(Action::Respond(outcome));
        }
    }

    fn send(&self, partition: PartitionId, step: TransactionCommand) -> Action {
        Action::Send { step: Step { id: self.id, partition }, command: Command::Transaction(step) }
    }

    fn has_tickets(&self) -> bool {
        self.participants.iter().any(|it| matches!(it.progress, Progress::Prepared { .. }))
    }

    fn may_read_more(&self) -> bool {
        self.read_bytes_max < Limits::BATCH_READ_BYTES_MAX
    }

    fn read_bytes_left(&self) -> usize {
        let read = |it: &Participant| {
            if let Progress::Prepared { results, .. } = &it.progress {
                read_bytes(results)
            } else {
                0
            }
        };
        self.read_bytes_max.saturating_sub(self.participants.iter().map(read).sum())
    }
}
