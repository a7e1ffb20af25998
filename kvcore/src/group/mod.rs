//! One replica of a Raft group: the raft-rs node with its log, proposals, reads and snapshots.
//!
//! The core works in turns, which are iterations of its event loop. In each turn, events are stepped into raft-rs, and then [`Replica::drive`] handles each `Ready` that results. This module does no I/O. It adds writes and effects to the `Turn`, and the driver (`kvnode` or the simulator) executes them.
//!
//! Invariant: nothing calls into raft-rs between `ready` and `advance`.

mod birth;
mod change;
mod clock;
mod deferral;
mod expiry;
mod fetch;
mod freshness;
mod heartbeats;
mod leadership;
mod learner_mail;
mod log;
mod machine;
mod plausible;
mod prefetch;
mod prefix;
mod proposals;
mod propose;
mod raft_group;
mod reads;
mod replica;
mod retention;
mod rows;
mod snapshot;
mod summary;
mod throttle;
mod truncation;
mod turn;
mod verify;

pub(crate) use birth::{BOOTSTRAP_POSITION, ReplicaInit};
pub(crate) use change::ConfigurationChange;
pub use expiry::EXPIRED_ROWS_MAX;
pub(crate) use fetch::LogFetches;
pub(crate) use heartbeats::Heartbeats;
pub(crate) use leadership::successor;
pub(crate) use learner_mail::LearnerBatches;
pub(crate) use machine::MachineKind;
pub(crate) use proposals::GroupCommand;
pub(crate) use raft_group::{BootContext, LIVENESS_WINDOW, RANK_MAX};
pub(crate) use replica::{LastContact, Replica};
pub use snapshot::TransferState;
pub use summary::{GroupSummary, Role};
pub(crate) use turn::{ClusterFreeSpace, CompletedSyncs, Turn};
pub use verify::Difference;

#[cfg(test)]
mod log_tests;
