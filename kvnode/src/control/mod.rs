//! The control plane: operator commands, bootstrap, eviction and recovery.
//!
//! The safety decisions are in [`kvcore::decisions`].

pub mod bootstrap;
pub mod commands;
pub(crate) mod eviction;
pub mod recovery;
pub mod registration;
pub(crate) mod rejoin;
pub mod scrub;
pub mod seeds;
pub(crate) mod set_aside;
pub(crate) mod survey;
pub mod unreadable;
pub(crate) mod view_refresh;
