//! What a replica adds to raft-rs's protocol: leases, batched messages, and checks on the messages
//! of peers.

pub(super) mod doubt;
pub(super) mod heartbeats;
mod latency;
pub(super) mod leadership;
pub(super) mod learner_batches;
pub(super) mod log_comparison;
pub(super) mod validate;
