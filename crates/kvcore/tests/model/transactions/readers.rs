//! Single-key reads and read-only transactions, as a partition's leader serves them.

use bytes::Bytes;
use kvcore::LogIndex;
use kvcore::partition::transaction::{Holder, Lock, TransactionId};
use kvcore::partition::{RecordHead, Records, WriteResult};
use kvcore::transaction::Outcome;
use kvcore::transaction::reads::{
    KeyRead, KeyRequest, SnapshotRead, SnapshotRequest, is_uncommitted, must_wait,
};

use super::TransactionModel;
use super::history::{Request, Response};
use super::partition::{Partition, partition_of};
use super::rules::{Goal, Rule};
use super::state::{Action, State};

/// A client that reads keys one after another. Commands are applied between the steps of a read.
#[derive(Clone, Debug, Default, Hash)]
pub struct Reader {
    /// The number of completed reads.
    completed: usize,
    /// The number of steps that the current attempt has taken.
    steps: usize,
    waited_for: Option<TransactionId>,
    clock_ms: u64,
    lock: Option<Lock>,
    record: Option<Bytes>,
}

#[derive(Clone, Copy)]
enum ReadStep {
    Clock,
    Lock,
    Record,
}

/// The progress of the read-only transaction. It makes one attempt, because another attempt would
/// be just a later transaction.
#[derive(Clone, Debug, Hash)]
pub struct Passes {
    first: Vec<Option<SnapshotRead>>,
    /// The parts that the current pass has yet to read.
    unread: Vec<usize>,
    /// The holders in the second pass whose homes have not responded.
    holders: Vec<Holder>,
}

impl Passes {
    #[must_use]
    pub fn new(parts: usize) -> Self {
        Self { first: vec![None; parts], unread: (0..parts).collect(), holders: Vec::new() }
    }
}

impl TransactionModel {
    pub(super) fn list_reads(&self, state: &State, actions: &mut Vec<Action>) {
        let has_next = state.reader.completed < self.scenario.reader.len();
        actions.extend(has_next.then_some(Action::Read));
        actions.extend(state.passes.unread.iter().copied().map(Action::ReadPart));
        actions.extend(state.passes.holders.last().map(|_| Action::QueryHome));
    }

    fn read_order(&self) -> [ReadStep; 3] {
        if !self.has(Rule::LockPrecedesRecord) {
            [ReadStep::Clock, ReadStep::Record, ReadStep::Lock]
        } else if !self.has(Rule::ClockPrecedesLock) {
            [ReadStep::Lock, ReadStep::Clock, ReadStep::Record]
        } else {
            [ReadStep::Clock, ReadStep::Lock, ReadStep::Record]
        }
    }

    /// Takes the reader's next step. Returns `None` while it waits for a holder.
    pub(super) fn read(&self, state: &mut State) -> Option<()> {
        let Reader { completed, steps, waited_for, .. } = *state.reader;
        let key = self.scenario.reader[completed].as_bytes();
        let partition = state.partition(partition_of(key)).clone();
        let lock = partition.lock_of(key).filter(|_| self.has(Rule::ReadsWaitForLocks));
        if steps == 0 && lock.is_some_and(|lock| Some(lock.holder) == waited_for) {
            return None;
        }
        state.begin(Request::Read(completed));
        let order = self.read_order();
        let may_pass = state.reader.lock.is_some_and(|it| self.is_uncommitted(state, it.into()));
        let response = state.reader.update(|reader| {
            match order.get(steps) {
                Some(ReadStep::Clock) => reader.clock_ms = partition.state.clock_ms,
                Some(ReadStep::Lock) => reader.lock = lock,
                Some(ReadStep::Record) => reader.record = partition.rows.records.get(key).cloned(),
                None => {}
            }
            reader.steps += 1;
            // Asking the home of a lock takes another step.
            let has_ended = reader.steps == order.len() + usize::from(reader.lock.is_some());
            if has_ended { self.end_attempt(reader, may_pass) } else { None }
        });
        if let Some(response) = response {
            state.history.update(|history| history.end(Request::Read(completed), response));
        }
        Some(())
    }

    /// Returns the response of a read that has taken all steps, unless it must wait.
    fn end_attempt(&self, reader: &mut Reader, may_pass: bool) -> Option<Response> {
        let Reader { completed, waited_for, clock_ms, lock, record, .. } = std::mem::take(reader);
        let head = record.as_deref().map(|row| RecordHead::decode(row).expect("a valid record"));
        let is_expired = head.is_some_and(|head| !head.is_live(clock_ms));
        if let Some(lock) = lock {
            let is_expired = is_expired && self.has(Rule::ExpiredReadsWait);
            if !must_wait(&lock, waited_for, is_expired) {
                self.reach(Goal::ReadPassesLaterHolder);
            } else if may_pass && !is_expired {
                self.reach(Goal::ReadPassesUncommitted);
            } else {
                self.reach(Goal::ReadWaits);
                (reader.completed, reader.waited_for) = (completed, Some(lock.holder));
                return None;
            }
        }
        if is_expired {
            self.reach(Goal::ReadFindsExpired);
        }
        reader.completed = completed + 1;
        Some(Response::results(vec![WriteResult::Read(record.filter(|_| !is_expired))]))
    }

    /// Reads one part of the read-only transaction. Returns `None` while an expired key is locked.
    pub(super) fn read_part(&self, state: &mut State, index: usize) -> Option<()> {
        let part = &self.read_only.parts()[index];
        let is_first = state.passes.first[index].is_none();
        let request = part.request(|_| is_first);
        let read = self.snapshot(state.partition(part.partition), &request)?;
        state.begin(Request::ReadOnly);
        let outcome = state.passes.update(|passes| {
            passes.unread.retain(|it| *it != index);
            if !passes.first[index].get_or_insert_with(|| read.clone()).is_unchanged_in(&read) {
                self.reach(Goal::PassesDiffer);
                *passes = Passes::new(0);
                return None;
            }
            passes.holders.extend(read.holders.into_iter().filter(|_| !is_first));
            self.end_pass(passes, is_first)
        });
        self.end_read_only(state, outcome);
        Some(())
    }

    pub(super) fn query_home(&self, state: &mut State) {
        let holder = state.passes.update(|it| it.holders.pop()).expect("a holder was reported");
        if !self.is_uncommitted(state, holder) {
            return state.passes.update(|passes| *passes = Passes::new(0));
        }
        self.reach(Goal::ReadPassesUncommitted);
        let outcome = state.passes.update(|passes| self.end_pass(passes, false));
        self.end_read_only(state, outcome);
    }

    fn is_uncommitted(&self, state: &State, Holder { id, home, .. }: Holder) -> bool {
        let Partition { decoded, state, .. } = &**state.partition(home);
        let floor_ms =
            if self.has(Rule::HomesCheckTheFloor) { state.transactions.floor_ms } else { 0 };
        is_uncommitted(id, decoded.decisions.get(&id), floor_ms) || !self.has(Rule::ReadsAskTheHome)
    }

    fn end_read_only(&self, state: &mut State, outcome: Option<Outcome>) {
        if let Some(response) = outcome.and_then(|outcome| self.response_of(outcome)) {
            state.history.update(|history| history.end(Request::ReadOnly, response));
        }
    }

    /// Returns the outcome after a pass, or starts the second pass.
    fn end_pass(&self, passes: &mut Passes, is_first: bool) -> Option<Outcome> {
        if !passes.unread.is_empty() || !passes.holders.is_empty() {
            return None;
        }
        let first: Vec<_> = passes.first.iter().flatten().cloned().collect();
        let outcome = self.read_only.evaluate(&first);
        if !is_first {
            self.reach(Goal::PassesAgree);
        } else if (matches!(outcome, Outcome::Committed(_))
            || first.iter().any(|it| !it.holders.is_empty()))
            && self.has(Rule::ReadsAreValidated)
        {
            passes.unread = (0..first.len()).collect();
            return None;
        }
        *passes = Passes::new(0);
        Some(outcome)
    }

    fn snapshot(&self, partition: &Partition, request: &SnapshotRequest) -> Option<SnapshotRead> {
        let mut holders = Vec::new();
        for KeyRequest { key, .. } in
            request.keys.iter().filter(|_| self.has(Rule::ReadsWaitForLocks))
        {
            let Ok(head) = partition.rows.head(key);
            let is_expired = head.is_some_and(|head| !head.is_live(partition.state.clock_ms));
            match partition.lock_of(key).filter(|lock| lock.affects_read(is_expired)) {
                Some(_) if is_expired => return None,
                lock => holders.extend(lock.map(Holder::from)),
            }
        }
        let read = |KeyRequest { key, with_value }: &KeyRequest| {
            let Ok(head) = partition.rows.head(key);
            let is_live = head.is_some_and(|head| head.is_live(partition.state.clock_ms));
            let record = partition.rows.records.get(key).filter(|_| is_live && *with_value);
            KeyRead { head, is_live, record: record.cloned() }
        };
        let under = |rule, index| if self.has(rule) { index } else { LogIndex(0) };
        Some(SnapshotRead {
            keys: request.keys.iter().map(read).collect(),
            applied: partition.applied,
            last_removal: under(Rule::RemovalsFailValidation, partition.last_removal),
            last_touch: under(Rule::TouchesFailValidation, partition.last_touch),
            offset: partition.state.offset,
            holders,
        })
    }
}
