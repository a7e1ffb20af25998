//! Backups with wrong clocks, failing targets and concurrent commands, and undo.

mod clocks;
mod encryption;
mod health;
mod interleaved;
mod pruning;
mod releases;
pub mod site;
mod space;
mod undo;
mod waiting;
