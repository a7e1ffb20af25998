//! The coordinators of transactions and cuts.
//!
//! They are state machines without I/O, which `kvnode`, the simulator and the model checker all
//! drive. They store nothing: if one dies, the partitions' leaders recover its locks. The rules
//! that partitions enforce are in [`crate::partition::transaction`].
//!
//! - [`Coordinator`]: two-phase commit for one transaction.
//! - [`Reservation`]: locks for a transaction that is computed from hot keys.
//! - [`reads`]: when a read waits for a lock, and read-only transactions that take no locks.
//! - [`recovery`]: locks and decisions that a coordinator has left behind.
//! - [`cut`]: the hold and the cut of a backup.
//!
//! The code that runs them is async, and generic over its [`runtime`], so that `kvnode` and the
//! simulator share it:
//!
//! - [`driver`]: the node that receives a request.
//! - [`serve`]: the replica that serves a read.

mod coordinator;
pub mod cut;
pub mod driver;
mod ids;
mod part;
pub mod reads;
pub mod recovery;
pub mod runtime;
pub mod serve;

pub use coordinator::{Action, Coordinator, Outcome, Reservation, Setback, Step, StepError};
pub use ids::IdSource;

use crate::partition::{IdempotencyKey, Write};

/// Operations on any keys, which take effect atomically and in order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Transaction {
    /// At least one operation. Their own idempotency keys are ignored.
    pub writes: Vec<Write>,
    pub idempotency_key: Option<IdempotencyKey>,
}

impl Transaction {
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.writes.iter().any(|write| write.action.changes_key())
    }
}

#[cfg(test)]
mod tests;
