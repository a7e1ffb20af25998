//! Applying committed entries to the state machine, without waiting for a disk read.

pub(super) mod deferral;
pub(super) mod machine;
pub(super) mod prefetch;
pub(super) mod rows;
