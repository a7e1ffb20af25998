//! One Raft group's replica: raft-rs, its log, its proposals, its reads and its snapshots.
//!
//! Within a turn: events are handed to raft-rs, then [`Replica::drive`] takes what raft-rs wants
//! done until there is nothing left. Nothing calls into raft-rs between `ready` and `advance`.

mod change;
mod copies;
mod damage;
mod drive;
mod events;
mod expiry;
mod freshness;
mod heartbeats;
mod incoming;
mod leadership;
mod learner_mail;
mod log;
mod observed;
mod offer;
mod plausible;
mod prefetch;
mod prefix;
mod propose;
mod reads;
mod replica;
mod rows;
mod summary;
mod throttle;
mod truncate;
mod turn;
mod upkeep;
mod verify;

pub(crate) use change::ConfigurationChange;
pub use copies::CopyState;
pub use expiry::DUE_ROWS_MAX;
pub(crate) use heartbeats::Heartbeats;
pub(crate) use learner_mail::LearnerMail;
pub(crate) use propose::Work;
pub(crate) use replica::{BIRTH, Birth, Machine, Origin, RANK_MAX, Replica};
pub use summary::{GroupSummary, Role};
pub(crate) use turn::{Rooms, Turn};
pub use verify::Difference;

#[cfg(test)]
mod log_tests;
