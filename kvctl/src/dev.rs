//! A development cluster of local processes: its directory, its processes and its lifecycle.
//!
//! Invariants:
//! - A process is signaled only after verifying that it runs one of this directory's nodes.
//! - No `kvctl` process owns a node: any of them finds it through the pid file.
//! - At most one `dev up` runs per directory, enforced by a lock that is released when its holder
//!   exits.

pub mod layout;
pub mod process;
pub mod up;
pub mod wait;
