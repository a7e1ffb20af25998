//! Serves requests from the replicas on this node. The [router](crate::router) decides which node serves a request.

mod events;
mod follower_reads;
pub(crate) mod merge;
mod overload;
pub(crate) mod scan;
pub(crate) mod sizes;
mod staleness;
pub(crate) mod store;
