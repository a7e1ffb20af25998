//! Snapshots: building and offering them, tracking their transfers on the leader, and receiving them.

mod incoming;
mod offers;
mod transfers;

pub(crate) use incoming::{Incoming, Offered};
pub(crate) use offers::{ClusterSnapshot, Offers, cluster_snapshot};
pub use transfers::CopyState;
pub(crate) use transfers::Transfers;
