//! The requests that nodes send each other, their responses and their errors. [`crate::transport`] carries them.

pub mod compaction;
pub mod error;
pub mod events;
pub mod listing;
pub mod messages;
pub mod timings;
