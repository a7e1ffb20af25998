//! Injects disk, network and clock faults into real processes, for the process tests and the benchmarks.
//!
//! The crate depends on no other crate of the workspace, and is not linked into a release.

pub mod clock;
pub mod command;
pub mod mount;
pub mod preload;
pub mod proxy;
pub mod shim;
