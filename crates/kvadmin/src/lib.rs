//! What operators see of a cluster, and what their commands ask of it: status, advice, plan reviews and
//! the staging of changes.
//!
//! Everything is computed from a [`View`](view::View) and the nodes' reports, so the simulator checks the
//! same advice that a node gives. Nothing here does I/O or reads a clock.

pub mod access;
pub mod commands;
pub mod hot_keys;
pub mod status;
#[cfg(any(test, feature = "test-cluster"))]
pub mod test_cluster;
pub mod view;
