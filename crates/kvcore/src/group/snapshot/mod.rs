//! Snapshots: building and offering them, tracking their transfers on the leader, and receiving
//! them.

mod incoming;
mod offers;
mod transfers;

pub(crate) use incoming::{IncomingSnapshots, OfferResult};
pub(crate) use offers::{ClusterSnapshot, Offers, decode_cluster_snapshot};
pub use transfers::TransferState;
pub(crate) use transfers::Transfers;
