//! A partition's state machine: its commands, its records, how commands are applied, and its digest.
//!
//! The replicated state has three parts: a record for each client key, system rows that clients never see, and the metadata in `PartitionState`.

mod apply;
mod clock;
mod command;
mod digest;
mod events;
mod map;
mod once;
mod reads;
mod record;
mod staged;
pub mod system;
mod write;

pub use apply::{PartitionState, Records, WriteOutcome, apply};
pub use clock::{ClockOffset, JITTER_MS, Stamp};
pub use command::{Command, Condition, EntryPayload, Limits, Restored, Room};
pub use digest::{
    Digest, DigestBuilder, PartitionDigest, PartitionDigestBuilder, RangeSums, SUB_RANGES, SubRange,
};
pub use events::{Change, EVENTS_MAX, Events, KeyEvent, Outlook};
pub use map::RecordMap;
pub use reads::{Forecast, Need, RowKind, RowRead};
pub use record::{Record, RecordError, RecordHead};
pub use write::{Action, Lifetime, Once, OnceRefusal, Settled, Write, WriteResult};

#[cfg(test)]
mod tests;
