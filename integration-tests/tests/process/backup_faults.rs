//! Backups with wrong clocks, failing targets and concurrent commands, and undo.

mod clocks;
mod health;
mod interleaved;
mod pruning;
mod releases;
mod site;
mod space;
mod undo;
mod waiting;
