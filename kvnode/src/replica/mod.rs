//! Serves requests from the replicas on this node. The [router](crate::router) decides which node
//! serves a request.

mod counters;
mod cursors;
mod events;
mod follower_reads;
mod multi_key;
mod overload;
pub(crate) mod scan;
pub(crate) mod scripts;
pub(crate) mod sizes;
mod staleness;
pub(crate) mod store;
pub(crate) mod transactions;
