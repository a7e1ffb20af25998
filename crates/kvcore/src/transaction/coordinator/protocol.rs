//! What a coordinator and its driver tell each other.

use placement::PartitionId;

use crate::partition::transaction::{Failure, TransactionId, TransactionOutcome};
use crate::partition::{Command, IdempotencyError, StoredResult, WriteOutcome, WriteResult};

/// What the driver must do for a coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Execute the command on the partition's leader, and report exactly one response. A commit
    /// must be delivered at most once. The other commands may be retried.
    Send { step: Step, command: Command },
    /// Execute the command on a best-effort basis, without reporting a response.
    Release { partition: PartitionId, command: Command },
    /// The attempt has ended without effect because of this partition. Begin another.
    Retry { partition: PartitionId, setback: Setback },
    /// Respond to the client. This happens once.
    Respond(Outcome),
    /// Remove the attempt's decision, but not before
    /// [`FORGET_AFTER_MS`](crate::transaction::recovery::FORGET_AFTER_MS) have passed.
    Forget { home: PartitionId, id: TransactionId },
}

/// Identifies a command whose response the coordinator awaits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Step {
    pub id: TransactionId,
    pub partition: PartitionId,
}

/// Why a command has no outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StepError {
    /// Not applied, because of a lock or a hold.
    Locked { is_overdue: bool },
    /// Not applied, because no leader was found.
    Unavailable,
    /// Not applied, for a reason that ends the request: overload, a full disk, read-only mode.
    Rejected,
    /// The command may have been applied, or may be applied later.
    Unknown,
}

/// Why an attempt has ended, and so when to begin the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Setback {
    /// A key was locked, or the attempt has lost its locks. Begin immediately.
    Conflict,
    /// A recovery or a backup has aborted the attempt. Begin immediately.
    Aborted,
    /// The attempt's timestamp was too old. Begin with a timestamp above the floor.
    BelowFloor { floor_ms: u64 },
    /// A key's lock is overdue. Back off, so that the transaction's other keys stay free.
    OverdueLock,
    /// The partition did not respond. For the same reason, wait until it has a leader.
    Unavailable,
    /// The values need more memory than was reserved. Reserve more, and raise the limit.
    NeedsMemory,
}

/// The outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// All operations took effect. If a response was lost, a result may have
    /// [`Version::MISSING`](crate::Version::MISSING), and a read may be
    /// [`WriteResult::ReadSkipped`].
    Committed(Vec<WriteResult>),
    /// Nothing changed, because this operation failed.
    Failed(Failure),
    /// An earlier request had the same idempotency key. Holds its results, without the participants'
    /// new versions. A read may be [`WriteResult::ReadOmitted`] or [`WriteResult::ReadSkipped`].
    Replayed(StoredResult),
    /// Nothing changed, because of the idempotency key.
    Rejected(IdempotencyError),
    /// Nothing changed, because the operations read more than the limit.
    ReadLimit,
    /// Nothing changed, because this partition did not serve the transaction.
    NotApplied(PartitionId),
    /// The transaction may have taken effect, or may take effect later.
    Unknown,
}

impl StepError {
    /// Separates the outcomes of steps from those with which `apply` rejects any command.
    pub(in crate::transaction) fn check(outcome: WriteOutcome) -> Result<TransactionOutcome, Self> {
        match outcome {
            WriteOutcome::Transaction(outcome) => Ok(outcome),
            WriteOutcome::Blocked(blocker) => {
                Err(Self::Locked { is_overdue: blocker.is_overdue() })
            }
            WriteOutcome::ReadOnly { .. } | WriteOutcome::Closed(_) => Err(Self::Rejected),
            _ => Err(Self::Unknown),
        }
    }
}

impl Setback {
    /// Returns the label for metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Conflict => "conflict",
            Self::Aborted => "aborted",
            Self::BelowFloor { .. } => "too_old",
            Self::OverdueLock => "overdue_lock",
            Self::Unavailable => "unavailable",
            Self::NeedsMemory => "large_values",
        }
    }
}
