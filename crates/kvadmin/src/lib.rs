//! What operators see of a cluster, and what their commands ask of it: status, health checks, advice, plan
//! reviews and the staging of changes.
//!
//! The status is computed from a [`View`](view::View) and the nodes' reports, so the simulator checks the
//! same advice that a node gives. `kvctl` runs the checks on API responses. Nothing here does I/O or reads a clock.

pub mod access;
pub mod capacity;
pub mod check;
pub mod commands;
pub mod hot_keys;
pub mod status;
#[cfg(any(test, feature = "test-cluster"))]
pub mod test_cluster;
pub mod view;
