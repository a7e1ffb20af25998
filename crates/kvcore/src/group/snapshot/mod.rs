//! Snapshots: building and offering them, tracking their transfers on the leader, and receiving
//! them.

mod incoming;
mod offers;
mod rates;
mod replay;
mod transfer;
mod transfers;

pub(crate) use incoming::{IncomingSnapshots, OfferResult};
pub(crate) use offers::{ClusterSnapshot, Offers, decode_cluster_snapshot};
pub use rates::Outpaced;
pub use transfer::TransferState;
pub(crate) use transfer::{LogLimit, LogNeed};
pub(crate) use transfers::Transfers;
