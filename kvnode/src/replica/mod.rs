//! Serves requests from the replicas on this node. Whether a request belongs here is for the [router](crate::router).

mod events;
mod follower_reads;
pub(crate) mod merge;
mod overload;
pub(crate) mod scan;
pub(crate) mod sizes;
pub(crate) mod store;
