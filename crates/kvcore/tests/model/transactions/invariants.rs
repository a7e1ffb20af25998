//! The invariants of transactions, numbered as in ARCHITECTURE.md. [`Partition`] checks the parts
//! that concern one command.

use kvcore::partition::Write;
use kvcore::partition::transaction::Verdict;
use placement::PartitionId;

use super::TransactionModel;
use super::history::Response;
use super::partition::{COORDINATORS_MAX, OpenIntent, Partition, partition_of};
use super::state::{CutProgress, State};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Invariant {
    I16,
    I17,
    I18,
    I19,
    I21,
    NoDeadlock,
}

impl Invariant {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::I16 => "I16: one decision, and writes apply once everywhere or nowhere, as told",
            Self::I17 => "I17: all requests are strictly serializable",
            Self::I18 => "I18: locks match intents, and locked records never change",
            Self::I19 => {
                "I19: a committed decision outlives its intents, and the floor never falls"
            }
            Self::I21 => "I21: a cut holds each transaction wholly or not at all",
            Self::NoDeadlock => "transactions never wait for each other in a cycle",
        }
    }
}

impl TransactionModel {
    pub(super) fn holds(&self, invariant: Invariant, state: &State) -> bool {
        let mut coordinators = 0..self.scenario.transactions.len();
        state.partitions.iter().all(|partition| !partition.violations.contains(&invariant))
            && match invariant {
                Invariant::I16 => coordinators.all(|number| self.is_atomic(state, number)),
                Invariant::I17 => self.is_serializable(state),
                Invariant::I18 => true,
                Invariant::I19 => do_decisions_outlive_intents(state),
                Invariant::I21 => coordinators.all(|number| self.is_whole_in_cut(state, number)),
                Invariant::NoDeadlock => !self.is_deadlocked(state),
            }
    }

    fn is_atomic(&self, state: &State, number: usize) -> bool {
        let partitions = || self.scenario.transactions[number].iter().map(partition_of_write);
        let count = |id| self.executions(number, state.partition(id).executions);
        let highest = partitions().max().expect("a transaction has an operation");
        let home = self.scenario.moved_home_of(number).unwrap_or(highest);
        let is_pending = |id: PartitionId| {
            let request_of = |number| self.scenario.request_of(number);
            state.partition(id).decoded.intents.iter().any(|intent| {
                request_of(intent.lock.holder.random as usize) == request_of(number)
                    && is_committed(state, id, intent)
            })
        };
        let is_as_told = match state.history.response(self.scenario.request_of(number)) {
            Some(Response::Results(_)) => count(home) == 1,
            Some(Response::Failed(_) | Response::NotApplied) => count(home) == 0,
            None => count(home) <= 1,
        };
        is_as_told
            && !state.history.is_contradictory
            && partitions().all(|id| count(id) + u8::from(is_pending(id)) == count(home))
    }

    /// Also requires that the keys without locks could all be read at this instant. That checks the
    /// stored values, even in a scenario without a reader.
    fn is_serializable(&self, state: &State) -> bool {
        let visible = state.partitions.each_ref().map(|partition| &partition.decoded.visible);
        self.serializable.get((&state.history, visible), || {
            let values = visible.iter().flat_map(|it| it.iter());
            let values = values.map(|(key, value)| (*key, value.clone())).collect();
            state.history.is_strictly_serializable(&self.scenario, &values)
        })
    }

    /// An instant cut is also a read in the history, so I17 checks that it is one instant's state.
    fn is_whole_in_cut(&self, state: &State, number: usize) -> bool {
        if state.cut != CutProgress::Taken {
            return true;
        }
        let count = |write: &Write| {
            let cut = state.partition(partition_of_write(write)).cut.as_ref();
            cut.map(|cut| self.executions(number, cut.executions))
        };
        let writes = self.scenario.transactions[number].iter().filter(|it| it.action.changes_key());
        let counts: Vec<_> = writes.map(count).collect();
        state.partitions.iter().all(|partition| partition.cut.is_some())
            && counts.iter().all(|count| *count == counts[0])
    }

    /// Returns how often a coordinator's request has taken effect, through any coordinator.
    fn executions(&self, number: usize, counts: [u8; COORDINATORS_MAX]) -> u8 {
        if self.scenario.is_one_request { counts.iter().sum() } else { counts[number] }
    }
}

fn partition_of_write(write: &Write) -> PartitionId {
    partition_of(&write.key)
}

/// Returns whether an intent's home has ever stored a decision that commits this very intent.
fn is_committed(state: &State, partition: PartitionId, intent: &OpenIntent) -> bool {
    matches!(
        state.partition(intent.lock.home).decided.get(&intent.lock.holder),
        Some(Verdict::Committed { tickets, .. }) if tickets.contains(&(partition, intent.ticket))
    )
}

fn do_decisions_outlive_intents(state: &State) -> bool {
    state.partitions.iter().all(|partition| {
        let Partition { id, decoded, .. } = &**partition;
        let mut committed = decoded.intents.iter().filter(|it| is_committed(state, *id, it));
        committed.all(|OpenIntent { lock, .. }| {
            state.partition(lock.home).decoded.decisions.contains_key(&lock.holder)
        })
    })
}
