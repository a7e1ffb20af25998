//! Snapshots: building and offering them, tracking their transfers on the leader, receiving them, and
//! rebuilding a damaged replica that no snapshot can repair.

mod incoming;
mod offers;
mod rates;
mod rebuilder;
mod replay;
mod requests;
mod transfer;
mod transfers;

pub(crate) use incoming::{IncomingSnapshots, OfferResult};
pub(crate) use offers::{ClusterSnapshot, Offers, decode_cluster_snapshot};
pub use rates::Outpaced;
pub(crate) use rebuilder::Rebuilder;
pub use transfer::TransferState;
pub(crate) use transfer::{LogLimit, LogNeed};
pub(crate) use transfers::Transfers;
