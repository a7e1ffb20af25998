//! One replica of a Raft group: the raft-rs node with its log, proposals, reads and snapshots.
//!
//! The core works in turns, which are iterations of its event loop. In each turn, events are
//! stepped into raft-rs, and then [`Replica::drive`] handles each `Ready` that results. This module
//! does no I/O. It adds writes and effects to the `Turn`, and the driver (`kvnode` or the
//! simulator) executes them.
//!
//! Invariant: nothing calls into raft-rs between `ready` and `advance`.

mod apply;
mod log;
mod membership;
mod raft_group;
mod read;
mod replica;
mod replication;
mod snapshot;
mod turn;
mod write;

pub(crate) use apply::machine::MachineKind;
pub(crate) use log::fetch::LogFetches;
pub(crate) use membership::bootstrap::{BOOTSTRAP_POSITION, ReplicaInit};
pub(crate) use membership::conf_change::ConfigurationChange;
pub(crate) use membership::verify::ScrubTimes;
pub(crate) use raft_group::{BootContext, LIVENESS_WINDOW, RANK_MAX};
pub use replica::summary::{GroupSummary, Role};
pub(crate) use replica::{LastContact, Replica};
pub(crate) use replication::heartbeats::Heartbeats;
pub(crate) use replication::leadership::successor;
pub(crate) use replication::learner_batches::LearnerBatches;
pub use snapshot::{Outpaced, TransferState};
pub(crate) use turn::{ClusterFreeSpace, CompletedSyncs, HeartbeatsDue, Turn};
pub use write::expiry::EXPIRED_BYTES_MAX;
#[cfg(test)]
pub(crate) use write::expiry::EXPIRY_BATCH_ROWS;
pub(crate) use write::lost_writes::append_version_raise;
pub use write::proposals::LOCK_WAIT_MAX;
pub(crate) use write::proposals::{GroupCommand, Waiter};
