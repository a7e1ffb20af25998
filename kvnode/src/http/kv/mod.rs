//! The API for applications: keys, batches, scans, watches and the ring.

pub(crate) mod batch;
pub(crate) mod claims;
mod conditions;
pub(crate) mod key_params;
pub(crate) mod keys;
mod read_permits;
pub(crate) mod ring;
pub(crate) mod scan;
pub(crate) mod watch;
mod writes;
