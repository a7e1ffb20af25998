//! The node's core: all its replicas, its view of the cluster, and its part in judging others.

mod core;
mod disk;
mod dispatch;
mod expiry;
mod histories;
mod partition_reconciler;
mod peers;
mod plan_controller;
mod recovery;
mod replicas;
mod scrub;
mod verify;
mod view;

pub use self::core::{Core, CoreConfig};

#[cfg(test)]
mod tests;
