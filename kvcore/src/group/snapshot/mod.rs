//! Snapshots: those that a replica offers, the leader's record of their transfers, and the one that it receives.

mod incoming;
mod offers;
mod transfers;

pub(crate) use incoming::{Incoming, Offered};
pub(crate) use offers::{ClusterSnapshot, Offers, cluster_snapshot};
pub use transfers::CopyState;
pub(crate) use transfers::Transfers;
