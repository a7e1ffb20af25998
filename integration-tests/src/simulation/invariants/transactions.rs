//! Invariants of transactions and cuts.
//!
//! The oracle passes on each command when it is first applied. A request takes effect in the
//! [serial store](super::serial) at that instant: a write with its entry, and a transaction with
//! its commit. The partitions and the responses must agree with that store, so no search is needed.
//!
//! A locked key expires only when its lock is released, because nobody can observe it before.
//!
//! A simulated recovery keeps every committed entry, so it waives nothing. Runs with copied disks
//! have no single history, and check only that each replica's locks match its intents.

mod backup;
mod outcomes;
mod pipelines;
mod rows;
mod time;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::Version;
use kvcore::partition::system::{Expiration, ExpiryTarget};
use kvcore::partition::transaction::{
    Commit, CutId, Decision, Ticket, TransactionCommand, TransactionId, TransactionOutcome, Verdict,
};
use kvcore::partition::{
    Action, ClockOffset, Command, Lifetime, PartitionState, Record, RecordMap, SingleOutcome,
    Write, WriteOutcome, WriteResult,
};
use placement::PartitionId;

use self::rows::i18_locks_match_intents;
pub use self::rows::rows_with_prefix;
use super::serial::{Expected, SerialStore};
use crate::simulation::report::Violation;
use crate::simulation::transactions::Operation;

type CheckResult = Result<(), Violation>;

/// The reference state of the transactional workload.
#[derive(Default)]
pub struct TransactionOracle {
    /// The workload's keys.
    keys: BTreeMap<Bytes, PartitionId>,
    store: SerialStore,
    requests: Vec<Request>,
    /// The request of each attempt.
    attempts: BTreeMap<TransactionId, usize>,
    /// Whether each decided attempt is committed. Nothing is ever removed.
    decisions: BTreeMap<TransactionId, bool>,
    intents: BTreeMap<(TransactionId, PartitionId), OpenIntent>,
    floors: BTreeMap<PartitionId, u64>,
    /// The last version of each key.
    versions: BTreeMap<Bytes, Version>,
    /// The single-key writes that were executed, each with its time and its result.
    writes: Vec<(u64, Write, WriteResult)>,
    /// The number of the last command. Commands of all partitions are numbered in one sequence.
    sequence: u64,
    /// The last command that has written a key in each partition, of any workload.
    last_writes: BTreeMap<PartitionId, u64>,
    cuts: BTreeMap<(CutId, PartitionId), Cut>,
    backups: BTreeMap<PartitionId, backup::ContinuousBackup>,
    /// The number of changes that have led from a backup to a cut.
    pub changes_backed_up: u64,
    /// The number of intents that pipelines have applied without a commit.
    pub intents_applied_without_commit: u64,
}

/// A partition after a command was applied to it.
#[derive(Clone, Copy)]
pub struct Applied<'a> {
    pub partition: PartitionId,
    pub state: &'a PartitionState,
    pub rows: &'a RecordMap,
    pub now: u64,
}

/// A client's request, with all of its retries.
#[derive(Debug)]
struct Request {
    operation: Operation,
    invoked: u64,
    /// How often the request was sent.
    sent: usize,
    /// How often the client was told that nothing was applied.
    rejections: usize,
    /// Whether the client was told that the request has failed.
    has_failed: bool,
    /// The results at the commit point.
    results: Option<Vec<Expected>>,
    /// The command that has applied the writes in each partition, or `None` while they are due.
    applied: BTreeMap<PartitionId, Option<u64>>,
    /// Whether a participant has applied a pipeline's writes without a commit.
    is_partial: bool,
    /// The results that a pipeline must have in each partition that has executed its part.
    parts: BTreeMap<PartitionId, Vec<Expected>>,
    /// The results that the client of a pipeline has received.
    replies: Option<Vec<WriteResult>>,
}

struct OpenIntent {
    ticket: Ticket,
    home: PartitionId,
    since_ms: u64,
    offset: ClockOffset,
    /// The stored record of each key when it was locked.
    records: BTreeMap<Bytes, Option<Bytes>>,
    is_committed: bool,
}

struct Cut {
    sequence: u64,
    last_write: u64,
    rows: RecordMap,
}

impl Request {
    fn is_rejected(&self) -> bool {
        self.rejections == self.sent
    }
}

impl TransactionOracle {
    #[must_use]
    pub fn new(keys: BTreeMap<Bytes, PartitionId>) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Returns the workload's keys, each with its partition.
    #[must_use]
    pub fn keys(&self) -> &BTreeMap<Bytes, PartitionId> {
        &self.keys
    }

    /// Returns the number of intents in all partitions.
    #[must_use]
    pub fn intents(&self) -> usize {
        self.intents.len()
    }

    /// Returns whether a transaction that writes has passed its commit point.
    #[must_use]
    pub fn is_committed(&self, request: usize) -> bool {
        self.requests[request].results.is_some()
    }

    /// Registers a request, and returns its number.
    pub fn add_request(&mut self, operation: Operation) -> usize {
        self.requests.push(Request {
            operation,
            invoked: u64::MAX,
            sent: 0,
            rejections: 0,
            has_failed: false,
            results: None,
            applied: BTreeMap::new(),
            is_partial: false,
            parts: BTreeMap::new(),
            replies: None,
        });
        self.requests.len() - 1
    }

    /// Notes that a node receives a request at time `at`, and returns the request's operation.
    pub fn note_sent(&mut self, request: usize, at: u64) -> Operation {
        let request = &mut self.requests[request];
        (request.invoked, request.sent) = (request.invoked.min(at), request.sent + 1);
        request.operation.clone()
    }

    pub fn note_attempt(&mut self, request: usize, id: TransactionId) {
        self.attempts.insert(id, request);
    }

    /// Notes that a command has written a key in a partition.
    pub fn note_write(&mut self, partition: PartitionId) {
        self.sequence += 1;
        self.last_writes.insert(partition, self.sequence);
    }

    /// Returns whether [`Self::note_command`] must see a command.
    #[must_use]
    pub fn tracks(&self, command: &Command) -> bool {
        matches!(command, Command::Transaction(_) | Command::KeepEvents { .. })
            || command.key().is_some_and(|key| self.keys.contains_key(key))
            || (matches!(command, Command::Expire { .. }) && !self.requests.is_empty())
    }

    /// Expires the keys of a partition whose time has advanced.
    pub fn note_time(&mut self, partition: PartitionId, clock_ms: u64, now: u64) {
        let Self { keys, intents, store, .. } = self;
        let is_locked = |key: &Bytes| intents.values().any(|it| it.records.contains_key(key));
        store.expire(|key| keys[key] == partition && !is_locked(key), clock_ms, now);
    }

    /// Checks a command that was applied for the first time.
    pub fn note_command(
        &mut self,
        command: &Command,
        outcome: &WriteOutcome,
        applied: Applied<'_>,
    ) -> CheckResult {
        let Applied { partition, state, rows, now } = applied;
        if let Command::KeepEvents { .. } = command {
            return self
                .backups
                .entry(partition)
                .or_default()
                .i21_changes_lead_to(applied)
                .map(drop);
        }
        self.sequence += 1;
        if let Command::Transaction(step) = command
            && let Some(id) = step.replaces()
            && self.intents.remove(&(id, partition)).is_some_and(|it| it.is_committed)
        {
            let details = format!("{partition:?} replaces a committed intent of {id}");
            return Err(Violation::new("I16", details));
        }
        // A key that has expired under the replaced locks is absent for this command.
        self.note_time(partition, state.clock_ms, now);
        if let (Command::Transaction(step), WriteOutcome::Transaction(outcome)) = (command, outcome)
        {
            self.note_step(step, outcome, applied)?;
        }
        let mut write_result = None;
        if let Some(write) = single_write(command)
            && let Some(SingleOutcome::Completed { result, .. }) = outcome.as_single()
        {
            let writes = std::slice::from_ref(&write);
            let expected =
                self.store.execute(writes, |_, ttl_ms| state.clock_ms + ttl_ms, now).remove(0);
            self.writes.push((now, write, result.clone()));
            write_result = Some((expected, result));
        }
        i18_locks_match_intents(partition, state, rows)?;
        self.i18_locked_records_never_change(applied)?;
        self.i16_records_have_all_committed_writes(applied)?;
        self.i19_decisions_outlive_their_intents(applied)?;
        if let Command::Transaction(TransactionCommand::Resolve { id, .. }) = command
            && self.is_pipeline(*id)
        {
            self.i17_replies_match_their_parts(self.attempts[id])?;
        }
        self.note_time(partition, state.clock_ms, now);
        match write_result.filter(|(expected, it)| !self.store.matches(expected, it, &[])) {
            Some(results) => Err(Violation::new("I17", format!("{command:?} has {results:?}"))),
            None => Ok(()),
        }
    }

    fn note_step(
        &mut self,
        step: &TransactionCommand,
        outcome: &TransactionOutcome,
        applied: Applied<'_>,
    ) -> CheckResult {
        use {TransactionCommand as Step, TransactionOutcome as Outcome};
        let Applied { partition, state, rows, .. } = applied;
        match (step, outcome) {
            (Step::Prepare(prepare), Outcome::Prepared { ticket, .. }) => {
                let record = |it: &Write| (it.key.clone(), rows.records.get(&it.key).cloned());
                self.intents.entry((prepare.id, partition)).or_insert_with(|| OpenIntent {
                    ticket: *ticket,
                    home: prepare.home,
                    since_ms: state.clock_ms,
                    offset: state.offset,
                    records: prepare.writes.iter().map(record).collect(),
                    is_committed: false,
                });
            }
            (Step::Commit(commit), Outcome::Committed(..)) if self.is_pipeline(commit.id) => {
                self.note_pipeline_commit(commit, applied)?;
            }
            (Step::Resolve { id, committed_ms, .. }, Outcome::Resolved(Some(_)))
                if self.is_pipeline(*id) =>
            {
                self.note_pipeline_resolve(*id, *committed_ms, applied)?;
            }
            (Step::Commit(commit), Outcome::Committed(..)) => self.note_commit(commit, applied)?,
            (Step::Commit(commit), Outcome::Decided(verdict)) => {
                self.i16_one_decision(commit.id, *verdict != Verdict::Aborted)?;
            }
            (Step::Abort { id }, Outcome::Decided(verdict)) => {
                self.i16_one_decision(*id, *verdict != Verdict::Aborted)?;
            }
            (Step::Commit(_), Outcome::BelowFloor { .. }) => {}
            (Step::Commit(commit), _) => self.i16_one_decision(commit.id, false)?,
            (Step::Resolve { id, .. }, Outcome::Resolved(results)) => {
                let is_committed =
                    self.intents.remove(&(*id, partition)).is_some_and(|it| it.is_committed);
                if is_committed != results.is_some() {
                    let what = if is_committed {
                        "discards a committed"
                    } else {
                        "applies an uncommitted"
                    };
                    let details = format!("{partition:?} {what} intent of {id}");
                    return Err(Violation::new("I16", details));
                }
                let request = &mut self.requests[self.attempts[id]];
                if let Some(at) = request.applied.get_mut(&partition).filter(|_| is_committed) {
                    *at = Some(self.sequence);
                }
            }
            (_, Outcome::Cut { id, is_repeat: false }) => {
                let last_write = self.last_writes.get(&partition).copied().unwrap_or(0);
                let cut = Cut { sequence: self.sequence, last_write, rows: rows.clone() };
                self.cuts.insert((*id, partition), cut);
                self.changes_backed_up +=
                    self.backups.entry(partition).or_default().i21_changes_lead_to(applied)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// I16: an attempt has one decision, even after that decision was forgotten.
    fn i16_one_decision(&mut self, id: TransactionId, is_committed: bool) -> CheckResult {
        if *self.decisions.entry(id).or_insert(is_committed) == is_committed {
            return Ok(());
        }
        Err(Violation::new("I16", format!("{id} is both committed and aborted")))
    }

    /// Executes a transaction at its commit point. I16: it holds its locks, and no other attempt
    /// has taken effect. I17: all of its conditions hold.
    fn note_commit(&mut self, commit: &Commit, applied: Applied<'_>) -> CheckResult {
        self.i16_one_decision(commit.id, true)?;
        let request = &mut self.requests[self.attempts[&commit.id]];
        let writes = request.operation.writes();
        let mut clocks = BTreeMap::from([(applied.partition, [applied.state.clock_ms; 2])]);
        for (partition, ticket) in &commit.tickets {
            let intent = self.intents.get_mut(&(commit.id, *partition));
            if let Some(intent) = intent.filter(|it| it.ticket == *ticket) {
                intent.is_committed = true;
                let start_ms = match commit.priority {
                    Some(_) => intent.i22_commits_at(applied.state.wall_ms(), &writes)?,
                    None => intent.since_ms,
                };
                clocks.insert(*partition, [intent.since_ms, start_ms]);
            }
        }
        if !writes.iter().all(|write| clocks.contains_key(&self.keys[&write.key])) {
            let details = format!("{} commits without its locks: {request:?}", commit.id);
            return Err(Violation::new("I16", details));
        }
        let expiry_ms = |key: &Bytes, ttl_ms: u64| {
            let [evaluated_ms, start_ms] = clocks[&self.keys[key]];
            (start_ms + ttl_ms).max(evaluated_ms + 1)
        };
        let results = self.store.execute(&writes, expiry_ms, applied.now);
        if results.iter().any(Expected::is_failure) {
            return Err(Violation::new("I17", format!("{request:?} commits despite {results:?}")));
        }
        if is_read_only(&writes) {
            return Ok(());
        }
        if request.results.is_some() || request.has_failed || request.is_rejected() {
            let details = format!("a finished request takes effect: {request:?}");
            return Err(Violation::new("I16", details));
        }
        request.results = Some(results);
        for write in writes.iter().filter(|write| write.action.changes_key()) {
            let partition = self.keys[&write.key];
            let at = (partition == applied.partition).then_some(self.sequence);
            request.applied.insert(partition, at);
        }
        Ok(())
    }

    /// I16: each record has every committed write exactly once, unless its intent is still to be
    /// resolved. I3: its versions increase. It has its row in the expiry index, unless it has
    /// expired while it is locked.
    fn i16_records_have_all_committed_writes(&mut self, applied: Applied<'_>) -> CheckResult {
        let Applied { partition, state, rows, .. } = applied;
        for (key, _) in self.keys.iter().filter(|(_, it)| **it == partition) {
            let intent = self.intents.values().find(|it| it.records.contains_key(key));
            let record = rows.records.get(key).cloned().map(Record::decode);
            let record = record.map(|it| it.expect("it was encoded when it was stored"));
            if intent.is_none_or(|intent| !intent.is_committed)
                && !self.store.is_stored_as(key, record.as_ref(), state.clock_ms)
            {
                let expected = self.store.current().get(key);
                return Err(Violation::new(
                    "I16",
                    format!("{key:?} is {record:?}, not {expected:?}"),
                ));
            }
            let Some(Record { version, expires_at_ms, .. }) = record else { continue };
            if let Some(last) =
                self.versions.insert(key.clone(), version).filter(|it| *it > version)
            {
                return Err(Violation::new(
                    "I3",
                    format!("{key:?}: version {version} after {last}"),
                ));
            }
            if let Some(at_ms) = expires_at_ms.filter(|it| intent.is_none() || *it > state.clock_ms)
            {
                let row = Expiration { at_ms, target: ExpiryTarget::Record(key.clone()) }.row();
                if !rows.system.contains_key(&row) {
                    return Err(Violation::new("expiry", format!("{key:?} is not in the index")));
                }
            }
        }
        Ok(())
    }

    /// I18: a locked record never changes.
    fn i18_locked_records_never_change(&self, applied: Applied<'_>) -> CheckResult {
        let intents = self.intents.iter().filter(|((_, it), _)| *it == applied.partition);
        for ((id, _), intent) in intents {
            let has_changed = |(key, record): &(&Bytes, &Option<Bytes>)| {
                applied.rows.records.get(*key) != record.as_ref()
            };
            if let Some((key, _)) = intent.records.iter().find(has_changed) {
                return Err(Violation::new("I18", format!("{key:?} changed while {id} locked it")));
            }
        }
        Ok(())
    }

    /// I19: a committed decision outlives the intents that it names, and the floor never falls.
    fn i19_decisions_outlive_their_intents(&mut self, applied: Applied<'_>) -> CheckResult {
        let Applied { partition, state, rows, .. } = applied;
        let floor_ms = state.transactions.floor_ms;
        if let Some(before) = self.floors.insert(partition, floor_ms).filter(|it| *it > floor_ms) {
            let details = format!("the floor of {partition:?} fell from {before} to {floor_ms}");
            return Err(Violation::new("I19", details));
        }
        for ((id, participant), intent) in &self.intents {
            let is_needed = intent.is_committed && intent.home == partition;
            if is_needed && !rows.system.contains_key(&Decision::row(*id)) {
                let details = format!("{id} is forgotten before it is resolved in {participant:?}");
                return Err(Violation::new("I19", details));
            }
        }
        Ok(())
    }

    /// I21: a replica keeps exactly the rows at the cut's entry.
    pub fn i21_a_replica_keeps_the_cut(
        &self,
        id: CutId,
        partition: PartitionId,
        rows: &RecordMap,
    ) -> CheckResult {
        if self.cuts.get(&(id, partition)).is_some_and(|cut| cut.rows == *rows) {
            return Ok(());
        }
        Err(Violation::new("I21", format!("a replica of {partition:?} keeps other rows for {id}")))
    }

    /// I21: a cut has each transaction wholly or not at all. In an instant cut, no partition has a
    /// write from after another partition's cut.
    pub fn i21_a_cut_is_consistent(&self, id: CutId, is_instant: bool) -> CheckResult {
        let violation = |details| Err(Violation::new("I21", format!("cut {id} {details}")));
        let mut cuts = BTreeMap::new();
        for partition in self.keys.values() {
            let Some(cut) = self.cuts.get(&(id, *partition)) else {
                return violation(format!("lacks {partition:?}"));
            };
            cuts.insert(partition, cut);
        }
        for request in self.requests.iter().filter(|request| !request.is_partial) {
            let is_in_cut = |(partition, at): &(&PartitionId, &Option<u64>)| {
                at.is_some_and(|at| at < cuts[partition].sequence)
            };
            if (1..request.applied.len())
                .contains(&request.applied.iter().filter(is_in_cut).count())
            {
                return violation(format!("has a part of {request:?}"));
            }
        }
        let last_write = cuts.values().map(|cut| cut.last_write).max();
        if is_instant && last_write > cuts.values().map(|cut| cut.sequence).min() {
            return violation("is not the state at one instant".to_owned());
        }
        Ok(())
    }
}

fn is_read_only(writes: &[Write]) -> bool {
    !writes.iter().any(|write| write.action.changes_key())
}

/// Returns the operation of a command that encodes exactly one.
fn single_write(command: &Command) -> Option<Write> {
    let (key, action, condition) = match command.clone() {
        Command::Write(write) => return Some(write),
        Command::Put { key, value, content_type, condition } => {
            (key, Action::Put { value, content_type, lifetime: Lifetime::Unlimited }, condition)
        }
        Command::Delete { key, condition } => (key, Action::Delete, condition),
        _ => return None,
    };
    Some(Write { key, action, condition, idempotency_key: None })
}
