//! How replicas are created, change the configuration, and are verified against each other.

pub(super) mod bootstrap;
pub(super) mod conf_change;
mod digests;
mod majority;
mod own_digest;
pub(super) mod stall;
pub(super) mod verify;
