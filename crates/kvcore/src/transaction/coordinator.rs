//! The coordinator of one transaction: prepare the participants, commit at the home, resolve the
//! participants.
//!
//! The first attempt prepares all participants at once, without waiting for locks. After a conflict,
//! the next attempts prepare them one by one in ascending order, and wait. The home is the highest
//! partition, so transactions cannot deadlock.
//!
//! The coordinator may abort an attempt on its own only while no commit can take effect: before it
//! has sent one, or after a definite rejection. If a commit is unanswered, only the home decides.

mod protocol;

use placement::{PartitionId, key_tag};

pub use self::protocol::{Action, Outcome, Setback, Step, StepError};
use super::Transaction;
use super::part::{Part, read_bytes, with_final_versions};
use crate::faults::Faults;
use crate::partition::transaction::{
    Commit, CommitIdempotency, Failure, Prepare, Ticket, TransactionCommand, TransactionId,
    TransactionOutcome, Verdict,
};
use crate::partition::{Command, Limits, StoredResult, WriteOutcome, WriteResult, fingerprint};

/// The TTL that a lock gets for each prepare that is still to come: in turn, and in parallel.
const TTL_MS_PER_ORDERED_PREPARE: u64 = 10;
const TTL_MS_PER_PARALLEL_PREPARE: u64 = 1;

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
    is_ordered: bool,
    phase: Phase,
    /// The first failed operation that this attempt has found.
    failure: Option<Failure>,
    /// Whether an earlier attempt may have taken effect. Only its idempotency key made the retry
    /// safe.
    is_in_doubt: bool,
    has_timed_out: bool,
    has_responded: bool,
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
            let scope = first.slice_ref(key_tag(first).unwrap_or(first));
            CommitIdempotency { key, scope, fingerprint, results: Vec::new() }
        });
        let participant = |part| Participant { part, progress: Progress::Idle };
        Self {
            is_ordered: parts.len() <= 1,
            participants: parts.into_iter().map(participant).collect(),
            phase: Phase::Paused(home.partition),
            home,
            idempotency,
            lock_ttl_ms,
            faults,
            id: TransactionId::default(),
            failure: None,
            is_in_doubt: false,
            has_timed_out: false,
            has_responded: false,
        }
    }

    /// Returns the transaction's partitions in ascending order. The last is its home.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.participants.iter().map(|it| it.part.partition).chain([self.home.partition])
    }

    /// Returns whether the transaction can go on after an unanswered commit. If not, the driver
    /// should wait for the commit until the request's deadline.
    #[must_use]
    pub fn survives_lost_commit(&self) -> bool {
        !self.participants.is_empty() || self.idempotency.is_some() || !self.home.changes_keys()
    }

    /// Returns whether the client has its outcome and no response is outstanding.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Begins the first attempt, or the next after an [`Action::Retry`]. The ID must be new.
    pub fn begin(&mut self, id: TransactionId) -> Vec<Action> {
        let mut actions = Vec::new();
        if matches!(self.phase, Phase::Paused(_)) {
            (self.id, self.phase, self.failure) = (id, Phase::Preparing, None);
            self.prepare_next(&mut actions);
        }
        actions
    }

    /// Notes that the request's deadline has passed. The client gets its outcome now, or with the
    /// responses to the outstanding prepares or commit, which have that deadline too.
    pub fn time_out(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        self.has_timed_out = true;
        match &self.phase {
            Phase::Paused(partition) => self.give_up(*partition, &mut actions),
            Phase::Aborting => self.respond(Outcome::Unknown, &mut actions),
            Phase::Resolving(_) => self.respond(Outcome::Committed(self.results()), &mut actions),
            Phase::Preparing | Phase::Committing | Phase::Done => {}
        }
        actions
    }

    /// Handles the response to an [`Action::Send`].
    pub fn on_response(
        &mut self,
        step: Step,
        response: Result<WriteOutcome, StepError>,
    ) -> Vec<Action> {
        let (response, mut actions) = (response.and_then(StepError::check), Vec::new());
        let index = self.participants.binary_search_by_key(&step.partition, |it| it.part.partition);
        match (&self.phase, index) {
            _ if step.id != self.id => {}
            (Phase::Preparing, Ok(index)) => self.on_prepared(index, response, &mut actions),
            (Phase::Committing, Err(_)) => self.on_committed(response, &mut actions),
            (Phase::Aborting, Err(_)) => self.on_aborted(response, &mut actions),
            (Phase::Resolving(_), Ok(index)) => self.on_resolved(index, response, &mut actions),
            _ => {}
        }
        actions
    }

    fn on_prepared(
        &mut self,
        index: usize,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        let part = &self.participants[index].part;
        let progress = match response {
            Ok(TransactionOutcome::Prepared { ticket, results })
                if results.len() == part.writes.len() =>
            {
                Progress::Prepared { ticket, results }
            }
            Ok(TransactionOutcome::Failed(Failure { position: index, result })) => {
                let position = part.positions.get(index as usize).copied().unwrap_or(u32::MAX);
                if self.failure.as_ref().is_none_or(|earlier| position < earlier.position) {
                    let result = with_final_versions(vec![result], None).remove(0);
                    self.failure = Some(Failure { position, result });
                }
                Progress::Failed
            }
            // An earlier request with this key may have committed when the values were smaller, so
            // the home must be asked, as after any failure.
            Ok(TransactionOutcome::ReadLimit) if self.is_ordered && self.idempotency.is_some() => {
                let (position, result) = (part.positions[0], WriteResult::ReadSkipped);
                self.failure.get_or_insert(Failure { position, result });
                Progress::Failed
            }
            Ok(TransactionOutcome::ReadLimit) => Progress::OverReadLimit,
            // The leader has stopped waiting. The same ID keeps the transaction's place in line.
            Err(StepError::Locked { is_overdue: false })
                if self.is_ordered && !self.has_timed_out =>
            {
                return self.prepare(index, actions);
            }
            Ok(_) => Progress::Stopped(StepError::Unknown),
            Err(error) => Progress::Stopped(error),
        };
        self.participants[index].progress = progress;
        // Wait for all prepares. A prepare could otherwise arrive after the attempt's release.
        if self.participants.iter().all(|it| it.progress != Progress::Preparing) {
            self.prepare_next(actions);
        }
    }

    /// Sends the next prepares or the commit, or ends the attempt.
    fn prepare_next(&mut self, actions: &mut Vec<Action>) {
        let mut idle = Vec::new();
        let mut conflict = None;
        for (index, Participant { part, progress }) in self.participants.iter().enumerate() {
            let partition = part.partition;
            match *progress {
                _ if !part.matters(self.failure.as_ref()) => {}
                Progress::Idle => idle.push(index),
                Progress::OverReadLimit if self.is_ordered => {
                    return self.finish(Outcome::ReadLimit, actions);
                }
                Progress::OverReadLimit
                | Progress::Stopped(StepError::Locked { is_overdue: false }) => {
                    conflict = Some(partition);
                }
                Progress::Stopped(error) => return self.stop(partition, error, actions),
                Progress::Preparing
                | Progress::Prepared { .. }
                | Progress::Failed
                | Progress::Resolving { .. }
                | Progress::Resolved { .. } => {}
            }
        }
        if let Some(partition) = conflict {
            self.is_ordered = true;
            return self.retry(partition, Setback::Conflict, actions);
        }
        if self.has_timed_out {
            let next = idle.first().map_or(&self.home, |index| &self.participants[*index].part);
            return self.give_up(next.partition, actions);
        }
        if idle.is_empty() {
            return self.commit(actions);
        }
        if self.is_ordered && !self.faults.prepares_unordered() {
            idle.truncate(1);
        }
        idle.into_iter().for_each(|index| self.prepare(index, actions));
    }

    fn prepare(&mut self, index: usize, actions: &mut Vec<Action>) {
        let count = self.participants.len() as u64;
        let (read_bytes_max, extra_ttl_ms) = if self.is_ordered {
            (self.read_bytes_left(), (count - 1 - index as u64) * TTL_MS_PER_ORDERED_PREPARE)
        } else {
            let readers = self.participants.iter().filter(|it| it.part.has_reads()).count();
            (Limits::BATCH_READ_BYTES_MAX / readers.max(1), count * TTL_MS_PER_PARALLEL_PREPARE)
        };
        let Participant { part, progress } = &mut self.participants[index];
        let prepare = Prepare {
            id: self.id,
            home: self.home.partition,
            writes: part.writes.clone(),
            read_bytes_max: u32::try_from(read_bytes_max).unwrap_or(u32::MAX),
            ttl_ms: self.lock_ttl_ms + extra_ttl_ms,
            may_wait: self.is_ordered,
        };
        *progress = Progress::Preparing;
        let partition = part.partition;
        actions.push(self.send(partition, TransactionCommand::Prepare(Box::new(prepare))));
    }

    fn commit(&mut self, actions: &mut Vec<Action>) {
        if let Some(failure) = &self.failure {
            // With an idempotency key, the failure may be due to an earlier request's success.
            if self.idempotency.is_none() && !self.home.matters(Some(failure)) {
                return self.finish(Outcome::Failed(failure.clone()), actions);
            }
            self.release(actions);
        }
        let (mut tickets, mut idempotency) = (Vec::new(), self.idempotency.clone());
        for Participant { part, progress } in &self.participants {
            let Progress::Prepared { ticket, results } = progress else { continue };
            tickets.push((part.partition, *ticket));
            if let Some(idempotency) = &mut idempotency {
                let without_value = |result: &WriteResult| match result {
                    WriteResult::Read(_) => WriteResult::Read(None),
                    _ => result.clone(),
                };
                let results =
                    with_final_versions(results.iter().map(without_value).collect(), None);
                idempotency.results.extend(part.positions.iter().copied().zip(results));
            }
        }
        let count = self.home.count_before(self.failure.as_ref());
        let commit = Commit {
            id: self.id,
            writes: self.home.writes[..count].to_vec(),
            positions: self.home.positions[..count].to_vec(),
            read_bytes_max: u32::try_from(self.read_bytes_left()).unwrap_or(u32::MAX),
            tickets,
            failure: self.failure.clone(),
            idempotency,
        };
        self.phase = Phase::Committing;
        actions.push(self.send(self.home.partition, TransactionCommand::Commit(Box::new(commit))));
    }

    fn on_committed(
        &mut self,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        let home = self.home.partition;
        let outcome = match response {
            Ok(TransactionOutcome::Committed(results)) => return self.resolve(results, actions),
            Ok(TransactionOutcome::Decided(verdict)) => return self.follow(verdict, actions),
            Ok(TransactionOutcome::BelowFloor { floor_ms }) => {
                return self.retry(home, Setback::BelowFloor { floor_ms }, actions);
            }
            Ok(
                TransactionOutcome::ReadLimit
                | TransactionOutcome::Failed(Failure { result: WriteResult::ReadSkipped, .. })
                | TransactionOutcome::Replayed(StoredResult::BatchAborted {
                    result: WriteResult::ReadSkipped,
                    ..
                }),
            ) => Outcome::ReadLimit,
            Ok(TransactionOutcome::Failed(failure)) => Outcome::Failed(failure),
            Ok(TransactionOutcome::Rejected(error)) => Outcome::Rejected(error),
            Ok(TransactionOutcome::Replayed(stored_result)) => Outcome::Replayed(stored_result),
            Err(StepError::Locked { is_overdue: false }) if !self.has_timed_out => {
                return self.commit(actions);
            }
            Ok(_) | Err(StepError::Unknown) => return self.on_commit_lost(actions),
            Err(error) => return self.stop(home, error, actions),
        };
        if self.has_tickets() {
            actions.push(Action::Forget { home, id: self.id });
        }
        self.finish(outcome, actions);
    }

    fn on_commit_lost(&mut self, actions: &mut Vec<Action>) {
        if self.has_tickets() {
            self.phase = Phase::Aborting;
            actions.push(self.send(self.home.partition, TransactionCommand::Abort { id: self.id }));
            if self.has_timed_out {
                self.respond(Outcome::Unknown, actions);
            }
        } else if self.survives_lost_commit() {
            self.is_in_doubt |= self.failure.is_none() && self.home.changes_keys();
            self.retry(self.home.partition, Setback::Unavailable, actions);
        } else {
            self.finish(Outcome::Unknown, actions);
        }
    }

    fn on_aborted(
        &mut self,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        match response {
            Ok(TransactionOutcome::Decided(verdict)) => self.follow(verdict, actions),
            // The transaction may have been committed, recovered and forgotten.
            Ok(TransactionOutcome::BelowFloor { .. }) => self.finish(Outcome::Unknown, actions),
            Err(StepError::Unknown | StepError::Unavailable) if !self.has_timed_out => {
                self.on_commit_lost(actions);
            }
            // The locks must stay until a recovery learns the decision.
            Ok(_) | Err(_) => {
                self.phase = Phase::Done;
                self.respond(Outcome::Unknown, actions);
            }
        }
    }

    /// Continues by a decision that the home had stored before.
    fn follow(&mut self, verdict: Verdict, actions: &mut Vec<Action>) {
        match verdict {
            Verdict::Committed { results, tickets: _ } => self.resolve(results, actions),
            Verdict::Aborted => {
                actions.push(Action::Forget { home: self.home.partition, id: self.id });
                self.retry(self.home.partition, Setback::Aborted, actions);
            }
        }
    }

    fn resolve(&mut self, home_results: Vec<WriteResult>, actions: &mut Vec<Action>) {
        self.phase = Phase::Resolving(home_results);
        for index in 0..self.participants.len() {
            let Participant { part, progress } = &mut self.participants[index];
            let Progress::Prepared { ticket, results } = progress else { continue };
            let step = TransactionCommand::Resolve { id: self.id, ticket: Some(*ticket) };
            *progress = Progress::Resolving { results: std::mem::take(results) };
            let partition = part.partition;
            actions.push(self.send(partition, step));
        }
        if self.has_timed_out || self.participants.is_empty() {
            self.respond(Outcome::Committed(self.results()), actions);
        }
        if self.participants.is_empty() {
            self.phase = Phase::Done;
        }
    }

    fn on_resolved(
        &mut self,
        index: usize,
        response: Result<TransactionOutcome, StepError>,
        actions: &mut Vec<Action>,
    ) {
        let progress = &mut self.participants[index].progress;
        let Progress::Resolving { results } = progress else { return };
        let (resolved, is_confirmed) = match response {
            Ok(TransactionOutcome::Resolved(resolved)) => (resolved, true),
            Ok(_) | Err(_) => (None, false),
        };
        let results = with_final_versions(std::mem::take(results), resolved);
        *progress = Progress::Resolved { results, is_confirmed };
        let all = || self.participants.iter().map(|it| &it.progress);
        if all().any(|it| matches!(it, Progress::Resolving { .. })) {
            return;
        }
        // A committed decision must outlive every intent that it names.
        if all().all(|it| matches!(it, Progress::Resolved { is_confirmed: true, .. })) {
            actions.push(Action::Forget { home: self.home.partition, id: self.id });
        }
        self.respond(Outcome::Committed(self.results()), actions);
        self.phase = Phase::Done;
    }

    /// Returns the results of a committed transaction, in the order of its operations.
    fn results(&self) -> Vec<WriteResult> {
        let mut all: Vec<(u32, WriteResult)> = Vec::new();
        if let Phase::Resolving(results) = &self.phase {
            all.extend(self.home.positions.iter().copied().zip(results.iter().cloned()));
        }
        for Participant { part, progress } in &self.participants {
            if let Progress::Resolving { results } | Progress::Resolved { results, .. } = progress {
                let results = with_final_versions(results.clone(), None);
                all.extend(part.positions.iter().copied().zip(results));
            }
        }
        all.sort_by_key(|(position, _)| *position);
        all.into_iter().map(|(_, result)| result).collect()
    }

    /// Ends an attempt that a partition has not served.
    fn stop(&mut self, partition: PartitionId, error: StepError, actions: &mut Vec<Action>) {
        let setback = match error {
            StepError::Rejected => return self.give_up(partition, actions),
            StepError::Locked { is_overdue: true } => Setback::OverdueLock,
            StepError::Locked { is_overdue: false } => Setback::Conflict,
            StepError::Unavailable | StepError::Unknown => Setback::Unavailable,
        };
        self.retry(partition, setback, actions);
    }

    fn retry(&mut self, partition: PartitionId, setback: Setback, actions: &mut Vec<Action>) {
        if self.has_timed_out {
            return self.give_up(partition, actions);
        }
        self.release(actions);
        self.phase = Phase::Paused(partition);
        actions.push(Action::Retry { partition, setback });
    }

    fn give_up(&mut self, partition: PartitionId, actions: &mut Vec<Action>) {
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

    /// Discards the intents that this attempt may have.
    fn release(&mut self, actions: &mut Vec<Action>) {
        for Participant { part, progress } in &mut self.participants {
            let before = std::mem::replace(progress, Progress::Idle);
            if matches!(before, Progress::Prepared { .. } | Progress::Stopped(StepError::Unknown)) {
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

    fn read_bytes_left(&self) -> usize {
        let read = |it: &Participant| {
            if let Progress::Prepared { results, .. } = &it.progress {
                read_bytes(results)
            } else {
                0
            }
        };
        Limits::BATCH_READ_BYTES_MAX.saturating_sub(self.participants.iter().map(read).sum())
    }
}
