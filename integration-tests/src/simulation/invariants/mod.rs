//! The invariants, each a function with its name in ARCHITECTURE.md.

pub mod histories;
pub mod keys;
pub mod oracle;
pub mod plans;
pub mod replicas;
