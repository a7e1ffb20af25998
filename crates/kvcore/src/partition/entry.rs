//! The payload of a partition's log entries.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clock::{EntryTime, TimeBase};
use super::command::Command;
use crate::codec::{self, DecodeError, Since};
use crate::level::Level;

/// The payload of a normal log entry: the commands that were proposed together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryPayload {
    /// The commands, in the order in which they are applied.
    pub commands: Vec<Command>,
    /// The partition's time on the leader, in Unix milliseconds.
    #[serde(with = "Since::<2>")]
    pub clock_ms: u64,
    /// How far `clock_ms` was ahead of the wall clock.
    #[serde(with = "Since::<9>")]
    pub ahead_ms: i64,
    /// The partition's new time base, if it changes.
    #[serde(with = "Since::<18>")]
    pub base: Option<TimeBase>,
}

/// The encoded size of a payload without its commands.
const ENVELOPE_BYTES: usize = 32;

impl EntryPayload {
    #[must_use]
    pub fn entry_time(&self) -> EntryTime {
        EntryTime { clock_ms: self.clock_ms, ahead_ms: self.ahead_ms, base: self.base }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Compute the level and size first, because most entries are too large to encode twice.
        let timed = if self.clock_ms > 0 { Level::CLUSTER_CLOCK } else { Level::INITIAL };
        let level = self.commands.iter().map(Command::since).fold(timed, Level::max);
        let bytes = self.commands.iter().map(Command::size).sum::<usize>() + ENVELOPE_BYTES;
        codec::encode_from(level, self, bytes)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }

    /// Like [`EntryPayload::decode`], but keys and values share the memory of `bytes`.
    pub fn decode_shared(bytes: &Bytes) -> Result<Self, DecodeError> {
        codec::decode_shared(bytes)
    }
}
