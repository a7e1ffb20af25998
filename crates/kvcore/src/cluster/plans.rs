//! Applies the commands that change the draft, the plans and their moves.
//!
//! [`invariants`] states what all of them keep.

mod departures;
mod draft;
mod invariants;
mod moves;
mod policy;
mod progress;
mod proposal;
mod publish;
mod rollback;

pub(super) use departures::{
    evict, forget, record_departure, remove_from_directory, stop_waiting_for,
};
pub(super) use draft::stage_changes;
pub(super) use moves::allocate_replica_id;
pub(super) use progress::{advance, cancel, end_grace, pause, record_signals};
pub(super) use proposal::apply_proposal;
pub use publish::has_only_evicted_nodes;
pub(super) use publish::publish;
pub use rollback::rollback_proposal;

use super::command::{ClusterOutcome, ClusterRejection};

type Applied = Result<ClusterOutcome, ClusterRejection>;
