//! The coordinator of a backup's cut.
//!
//! 1. Hold every partition, so that no transaction starts or commits a write there.
//! 2. Drain each held partition: recover its intents that write.
//! 3. Once *every* partition is held and drained, cut each of them, which ends its hold.
//!
//! A transaction that wrote before the barrier is then in all of its partitions' cuts. Any other
//! can write to a partition only after that partition's cut. If any step fails, the whole cut is
//! worthless, and the remaining holds are released.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::PartitionId;

use super::coordinator::StepError;
use crate::faults::Faults;
use crate::partition::transaction::{CutId, Ticket, TransactionCommand, TransactionOutcome};
use crate::partition::{Command, WriteOutcome};

/// A hold lapses after this time if its coordinator dies. Scaled with the election timeout.
pub const HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that is added for each replica on a node, because all of them log the hold and the cut.
pub const HOLD_TIMEOUT_PER_REPLICA: Duration = Duration::from_millis(1);

/// What the driver must do for a [`CutCoordinator`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum CutAction {
    /// Execute the command on the partition's leader, and call [`CutCoordinator::on_response`]. The
    /// command may be retried.
    Send { partition: PartitionId, command: Command },
    /// List the partition's writing intents with a linearizable read, recover all of them, and call
    /// [`CutCoordinator::on_drained`].
    Drain { partition: PartitionId },
    /// Execute the command on a best-effort basis, without reporting a response.
    Release { partition: PartitionId, command: Command },
    /// Every partition is cut, or this partition has failed. Nothing is outstanding anymore.
    Finish(Result<(), PartitionId>),
}

/// Takes one cut of all partitions.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CutCoordinator {
    id: CutId,
    partitions: BTreeMap<PartitionId, Stage>,
    /// The number of `Send` and `Drain` actions without a response.
    outstanding: usize,
    failed: Option<PartitionId>,
    faults: Faults,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Holding,
    Draining(Ticket),
    Drained(Ticket),
    Cutting(Ticket),
    /// The partition is cut or released, or its hold is unknown.
    Ended,
}

impl CutCoordinator {
    /// Starts a cut whose holds lapse after `millis` milliseconds. An instant cut holds all writes.
    #[must_use]
    pub fn start(
        id: CutId,
        partitions: impl IntoIterator<Item = PartitionId>,
        (millis, is_instant): (u64, bool),
        faults: Faults,
    ) -> (Self, Vec<CutAction>) {
        let partitions: BTreeMap<_, _> =
            partitions.into_iter().map(|partition| (partition, Stage::Holding)).collect();
        let command = Command::Transaction(TransactionCommand::Hold { millis, is_instant });
        let hold = |&partition| CutAction::Send { partition, command: command.clone() };
        let actions: Vec<_> = partitions.keys().map(hold).collect();
        (Self { id, partitions, outstanding: actions.len(), failed: None, faults }, actions)
    }

    /// Handles the response to a [`CutAction::Send`].
    pub fn on_response(
        &mut self,
        partition: PartitionId,
        response: Result<WriteOutcome, StepError>,
    ) -> Vec<CutAction> {
        let next = match (self.partitions[&partition], response.and_then(StepError::check)) {
            (Stage::Holding, Ok(TransactionOutcome::Held { ticket, is_drained })) => {
                Some(if is_drained { Stage::Drained(ticket) } else { Stage::Draining(ticket) })
            }
            (Stage::Cutting(_), Ok(TransactionOutcome::Cut { .. })) => Some(Stage::Ended),
            _ => None,
        };
        self.advance(partition, next)
    }

    /// Handles the end of a [`CutAction::Drain`].
    pub fn on_drained(&mut self, partition: PartitionId, is_drained: bool) -> Vec<CutAction> {
        let next = match self.partitions[&partition] {
            Stage::Draining(ticket) if is_drained => Some(Stage::Drained(ticket)),
            _ => None,
        };
        self.advance(partition, next)
    }

    /// Moves a partition to its next stage. `None` fails the cut.
    fn advance(&mut self, partition: PartitionId, next: Option<Stage>) -> Vec<CutAction> {
        let mut actions = Vec::new();
        self.outstanding -= 1;
        self.partitions.extend(next.map(|stage| (partition, stage)));
        if self.failed.is_some() {
            self.release(partition, &mut actions);
        } else if next.is_none() {
            self.failed = Some(partition);
            // Writes must not wait for the other partitions' responses.
            let all: Vec<_> = self.partitions.keys().copied().collect();
            all.into_iter().for_each(|partition| self.release(partition, &mut actions));
        } else if matches!(next, Some(Stage::Draining(_))) {
            self.outstanding += 1;
            actions.push(CutAction::Drain { partition });
        } else if self.outstanding == 0 || self.faults.cut_without_barrier() {
            self.cut_drained(&mut actions);
        }
        if self.outstanding == 0 {
            actions.push(CutAction::Finish(self.failed.map_or(Ok(()), Err)));
        }
        actions
    }

    fn cut_drained(&mut self, actions: &mut Vec<CutAction>) {
        for (&partition, stage) in &mut self.partitions {
            let Stage::Drained(ticket) = *stage else { continue };
            *stage = Stage::Cutting(ticket);
            self.outstanding += 1;
            let command = Command::Transaction(TransactionCommand::Cut { id: self.id, ticket });
            actions.push(CutAction::Send { partition, command });
        }
    }

    fn release(&mut self, partition: PartitionId, actions: &mut Vec<CutAction>) {
        let (Stage::Draining(ticket) | Stage::Drained(ticket) | Stage::Cutting(ticket)) =
            self.partitions[&partition]
        else {
            return;
        };
        self.partitions.insert(partition, Stage::Ended);
        let command = Command::Transaction(TransactionCommand::Release { ticket });
        actions.push(CutAction::Release { partition, command });
    }
}
