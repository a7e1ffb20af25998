//! The write path on a leader: admitting commands, putting them into entries, and replying once
//! they are applied.
//!
//! Expiry and event retention are here too, because the leader proposes them like any other
//! command.

pub(super) mod clock;
pub(super) mod delays;
pub(super) mod event_retention;
pub(super) mod expiry;
pub(super) mod lock_queue;
pub(super) mod lost_writes;
pub(super) mod proposals;
pub(super) mod propose;
mod stamps;
pub(super) mod throttle;
