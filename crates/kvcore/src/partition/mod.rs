//! A partition's state machine: its commands, its records, how commands are applied, and its
//! digest.
//!
//! The replicated state has three parts: a record for each client key, system rows that clients
//! never see, and the metadata in `PartitionState`.

mod apply;
mod clock;
mod command;
mod digest;
mod events;
mod idempotency;
mod map;
mod reads;
mod record;
mod staged;
pub mod system;
mod write;

pub use apply::{PartitionState, Records, WriteOutcome, apply};
pub use clock::{ClockOffset, EntryTime, JITTER_MS};
pub use command::{Command, Condition, EntryPayload, Limits, RestoredRecord, SpaceNeed};
pub use digest::{
    Digest, DigestBuilder, PartitionDigest, PartitionDigestBuilder, RangeSums, SUB_RANGES, SubRange,
};
pub use events::{Change, EVENTS_MAX, EventAvailability, Events, KeyEvent};
pub use map::RecordMap;
pub use reads::{Forecast, Need, RowKind, RowRead};
pub use record::{Record, RecordError, RecordHead};
pub use write::{
    Action, IdempotencyError, IdempotencyKey, Lifetime, StoredResult, Write, WriteResult,
};

#[cfg(test)]
mod tests;
