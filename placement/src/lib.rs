//! Key placement: the hash, partitions, the ring of virtual nodes and its published snapshots.
//!
//! The crate is pure. It uses no files, sockets, clocks or randomness, so equal inputs give equal
//! bytes on every machine. It only decides where data *should* be; Raft decides which node may
//! write.
//!
//! Reading order: [`ids`], [`hash`], [`topology`], [`tokens`], [`snapshot`], [`ring`], [`diff`],
//! [`plan`](mod@plan). [`weighting`] holds the measured load that plans can use.
//! [`balance`] and [`skew`] measure a ring, [`availability`] computes what the live nodes
//! can serve, [`alternatives`] has other schemes for comparison, and [`simulate`] shows how each
//! scheme distributes a load. [`units`] formats sizes for display.
//!
//! Invariants:
//! - Every token is on the last hash of a partition, so a partition has exactly one owner list.
//! - Every [`RingSnapshot`] has been verified: its bounds, its order and its checksum.
//! - The owners of a partition are distinct nodes, spread over as many zones as the topology
//!   allows.

#![warn(missing_docs)]

pub mod ids;

pub mod hash;

pub mod topology;

pub mod tokens;

pub mod snapshot;

pub mod ring;

pub mod diff;

pub mod balance;

pub mod weighting;

pub mod skew;

pub mod availability;

pub mod plan;
pub mod restrictions;

pub mod alternatives;

pub mod simulate;

pub mod units;

pub mod error;

pub use availability::{Availability, Group, Voter, VoterState};
pub use balance::{Balance, NodeLoad};
pub use diff::{PartitionDiff, RingDiff};
pub use error::{DiffError, PlacementError, SnapshotError};
pub use hash::{HashSpec, PartitionBits, key_hash, key_tag, share_tag};
pub use ids::{Epoch, NodeId, NodeName, PartitionId, Zone};
pub use plan::{
    AffectedPartitions, CHANGES_MAX, Change, NodeMovement, PlanRejection, PlanRules, PlanWarning,
    ReplicaFlow, RingPlan, Subject, check_protection, plan, plan_restricted, plan_weighted,
};
pub use restrictions::{Hindrance, Restrictions};
pub use ring::{NodeIndex, Owner, OwnerRole, Placement, Redundancy, Ring};
pub use skew::Skew;
pub use snapshot::{Checksum, RingSnapshot, SnapshotParts};
pub use tokens::{Token, TokenPolicy, allocate};
pub use topology::{NodeSpec, NodeState, ReplicationFactor, Topology, Weight};
pub use weighting::{Amounts, BalanceBy, Measurements, Rebalance, Weighting};

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
