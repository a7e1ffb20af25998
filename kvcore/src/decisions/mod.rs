//! Safety decisions that a node makes about the whole cluster, outside any replicated state machine.
//!
//! The node and the simulator gather the facts, call these functions and carry out the result. Group 0 checks each
//! resulting command again when it applies it.

pub mod bootstrap;
pub mod eviction;
pub mod links;
pub mod maintenance;
pub mod readiness;
pub mod recovery;
pub mod survey;

#[cfg(test)]
mod tests;
