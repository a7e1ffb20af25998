//! Reads that do not go through the log: linearizable reads, and the staleness bound of all other
//! reads.

pub(super) mod freshness;
pub(super) mod linearizable;
mod role;
