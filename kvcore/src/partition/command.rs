//! Commands: what clients and the node itself ask a partition's log to do.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clock::Stamp;
use super::record::RecordHead;
use super::write::{Action, Once, Write, short_content_type};
use crate::codec::{self, DecodeError, Since};
use crate::ids::{LogIndex, Version};
use crate::level::Level;

/// Limits on the parts of a command. They are checked where a request is parsed and again where a
/// forwarded command arrives.
pub struct Limits;

impl Limits {
    /// Longest key, in bytes.
    pub const KEY_BYTES_MAX: usize = 4096;
    /// The most writes that take effect together.
    pub const BATCH_MAX: usize = 1000;
    /// Bytes of records that are read by writes that take effect together.
    pub const BATCH_READ_BYTES_MAX: usize = 16 << 20;
    /// Bytes of values that writes which take effect together may extend or touch.
    pub const BATCH_REWRITTEN_BYTES_MAX: usize = 16 << 20;
    /// Longest content type, in bytes.
    pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
    /// The most that the value limit may be configured to, in bytes.
    pub const VALUE_BYTES_CEILING: usize = 16 << 20;
}

/// What must hold of a key, at the command's place in the log, for a write to happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// Nothing.
    #[default]
    Always,
    /// The key is absent (`If-None-Match: *`).
    Absent,
    /// The key is present (`If-Match: *`).
    Present,
    /// The key is present with this version (`If-Match: "V"`).
    Version(Version),
    /// The key is present with this version and this expiry, in wall time. A touch changes only the expiry. Since
    /// feature level 11.
    Unchanged(RecordHead),
}

impl Condition {
    /// The condition that a key is still as a client has read it.
    #[must_use]
    pub fn still(read: Option<RecordHead>) -> Self {
        read.map_or(Self::Absent, Self::Unchanged)
    }

    /// Whether the condition holds of a key, whose expiry is given in wall time.
    #[must_use]
    pub fn holds(self, current: Option<RecordHead>) -> bool {
        match self {
            Self::Always => true,
            Self::Absent => current.is_none(),
            Self::Present => current.is_some(),
            Self::Version(version) => current.is_some_and(|head| head.version == version),
            Self::Unchanged(head) => current == Some(head),
        }
    }
}

/// Why a command needs room on a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// It makes room, and needs a little for that.
    ToMakeRoom,
    /// It stores values.
    ForValues,
}

/// One command of a partition's log. New kinds are added at the end: the position is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Store a value.
    Put {
        /// The key.
        #[serde(deserialize_with = "codec::shared")]
        key: Bytes,
        /// The value.
        #[serde(deserialize_with = "codec::shared")]
        value: Bytes,
        /// Media type to store with the value.
        #[serde(deserialize_with = "short_content_type")]
        content_type: Option<String>,
        /// When to store it.
        condition: Condition,
    },
    /// Remove a key; removing an absent key succeeds.
    Delete {
        /// The key.
        #[serde(deserialize_with = "codec::shared")]
        key: Bytes,
        /// When to remove it.
        condition: Condition,
    },
    /// Drop the log up to and including an index.
    Truncate {
        /// The last index to drop.
        through: LogIndex,
    },
    /// Compute the digest of the state after this command; nothing else is applied in its batch.
    Verify,
    /// As [`Command::Verify`], but nothing waits for it: the data is read at a limited rate. Since feature level 3.
    Scrub,
    /// All copies were compared. Since feature level 3.
    NoteCompared {
        /// Whether they differ.
        differ: bool,
    },
    /// A write that the kinds before cannot express. Since feature level 3.
    Write(Write),
    /// Writes to keys of this partition that take effect together or not at all. Since feature level 3.
    Batch(Vec<Write>),
    /// Remove what these rows say has expired, if it has by now. Since feature level 3.
    Expire {
        /// Rows of the index of what expires.
        due: Vec<Bytes>,
    },
    /// Nothing: the entry brings the partition's clock forward. Since feature level 3.
    Tick,
    /// Keep events for so many milliseconds from now on. Since feature level 4.
    KeepEvents {
        /// For how long.
        millis: u64,
        /// Whether a value that is kept for another time leaves an event, too.
        #[serde(with = "Since::<5>")]
        with_touches: bool,
    },
    /// Remove some of the events that are not wanted any more. Since feature level 4.
    ForgetEvents,
    /// Writes to one key, one after another, whatever becomes of each. Since feature level 4.
    Series(Vec<Write>),
    /// Store records of a backup under new versions. Since feature level 5.
    Restore {
        /// Versions that are given out from now on are higher than this.
        above: Version,
        /// The records. Without any, only the versions are raised.
        records: Vec<Restored>,
    },
    /// Take no writes of clients for so many milliseconds from now on; 0 ends that. Since feature level 5.
    SetReadOnly {
        /// For how long.
        millis: u64,
    },
}

/// A record of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The key.
    #[serde(deserialize_with = "codec::shared")]
    pub key: Bytes,
    /// The value.
    #[serde(deserialize_with = "codec::shared")]
    pub value: Bytes,
    /// Media type to store with the value.
    #[serde(deserialize_with = "short_content_type")]
    pub content_type: Option<String>,
    /// When it expires, in unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

impl Command {
    /// The key that the command is about, the first one of a batch; none for those of the node itself.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => Some(key),
            Self::Write(write) => Some(&write.key),
            Self::Batch(writes) | Self::Series(writes) => writes.first().map(|write| &write.key),
            Self::Restore { records, above: _ } => records.first().map(|record| &record.key),
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::SetReadOnly { .. } => None,
        }
    }

    /// Bytes that the command takes in an entry, roughly; used for limits only.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 32;
        match self {
            Self::Put { key, value, content_type, .. } => {
                OVERHEAD + key.len() + value.len() + content_type.as_ref().map_or(0, String::len)
            }
            Self::Delete { key, .. } => OVERHEAD + key.len(),
            Self::Write(write) => OVERHEAD + write.size(),
            Self::Batch(writes) | Self::Series(writes) => {
                OVERHEAD + writes.iter().map(Write::size).sum::<usize>()
            }
            Self::Expire { due } => OVERHEAD + due.iter().map(|row| 8 + row.len()).sum::<usize>(),
            Self::Restore { records, above: _ } => {
                OVERHEAD + records.iter().map(Restored::size).sum::<usize>()
            }
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::SetReadOnly { .. } => OVERHEAD,
        }
    }

    /// What it consists of, if that came with feature level 3 or later.
    fn writes(&self) -> &[Write] {
        match self {
            Self::Write(write) => std::slice::from_ref(write),
            Self::Batch(writes) | Self::Series(writes) => writes,
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::Restore { .. }
            | Self::SetReadOnly { .. } => &[],
        }
    }

    /// Whether it makes no difference how often it is sent.
    #[must_use]
    pub fn is_once(&self) -> bool {
        let writes = self.writes();
        let are_once = !writes.is_empty() && writes.iter().all(|write| write.once.is_some());
        are_once || matches!(self, Self::Restore { .. } | Self::SetReadOnly { .. })
    }

    /// Whether it is a client's and may change a key.
    #[must_use]
    pub fn changes_keys(&self) -> bool {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::Restore { .. } => true,
            Self::Write(_) | Self::Batch(_) | Self::Series(_) => {
                self.writes().iter().any(|write| write.action.changes_key())
            }
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::SetReadOnly { .. } => false,
        }
    }

    /// Keys whose values are written anew whatever little the command says of them.
    #[must_use]
    pub fn rewritten_keys(&self) -> BTreeSet<&Bytes> {
        let rewrites =
            |write: &&Write| matches!(write.action, Action::Append { .. } | Action::Touch { .. });
        self.writes().iter().filter(rewrites).map(|write| &write.key).collect()
    }

    /// Lets the command lead to no longer value than this.
    pub fn limit_values(&mut self, bytes_max: usize) {
        match self {
            Self::Write(write) => write.limit_value(bytes_max),
            Self::Batch(writes) | Self::Series(writes) => {
                writes.iter_mut().for_each(|write| write.limit_value(bytes_max));
            }
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::Restore { .. }
            | Self::SetReadOnly { .. } => {}
        }
    }

    /// Says of writes that take effect once that a node took them later than it did.
    pub fn taken_later(&mut self, by_ms: u64) {
        let writes = match self {
            Self::Write(write) => std::slice::from_mut(write),
            Self::Batch(writes) | Self::Series(writes) => &mut writes[..],
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::Restore { .. }
            | Self::SetReadOnly { .. } => return,
        };
        for once in writes.iter_mut().filter_map(|write| write.once.as_mut()) {
            once.taken_ms = once.taken_ms.saturating_add(by_ms);
        }
    }

    /// What room the command needs on the disks of its partition; none if it is always taken.
    #[must_use]
    pub fn room(&self) -> Option<Room> {
        match self {
            Self::Put { .. } => Some(Room::ForValues),
            Self::Delete { .. } => Some(Room::ToMakeRoom),
            Self::Write(write) => Some(write.room()),
            Self::Batch(writes) | Self::Series(writes) => writes.iter().map(Write::room).max(),
            Self::Expire { .. } => Some(Room::ToMakeRoom),
            Self::Restore { .. } => Some(Room::ForValues),
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::SetReadOnly { .. } => None,
        }
    }

    /// Whether the command's entry must carry the current time. Only plain puts and deletes, and the commands that keep
    /// the log and moves going, can be proposed before a new leader has read its voters' clocks.
    #[must_use]
    pub fn needs_clock(&self, has_endings: bool) -> bool {
        match self {
            // A condition treats an expired key as absent.
            Self::Put { condition, .. } | Self::Delete { condition, .. } => {
                has_endings && *condition != Condition::Always
            }
            Self::Truncate { .. } | Self::Verify => false,
            Self::Scrub
            | Self::NoteCompared { .. }
            | Self::Write(_)
            | Self::Batch(_)
            | Self::Series(_)
            | Self::Expire { .. }
            | Self::Tick
            | Self::KeepEvents { .. }
            | Self::ForgetEvents
            | Self::Restore { .. }
            | Self::SetReadOnly { .. } => true,
        }
    }

    /// The feature level from which on there is such a command.
    #[must_use]
    pub fn since(&self) -> Level {
        let has_two_spellings = |once: &Once| once.spelled() != once.name;
        match self {
            _ if self.writes().iter().any(|write| write.action == Action::DeleteIfPresent) => {
                Level::MULTI_KEY_COMMANDS
            }
            _ if self.writes().iter().filter_map(|it| it.once.as_ref()).any(has_two_spellings) => {
                Level::UNQUOTED_IDEMPOTENCY_KEYS
            }
            Self::Put { condition: Condition::Unchanged(_), .. }
            | Self::Delete { condition: Condition::Unchanged(_), .. } => Level::REDIS_TRANSACTIONS,
            Self::Write(_) | Self::Batch(_) | Self::Series(_)
                if self.writes().iter().any(Write::validates) =>
            {
                Level::REDIS_TRANSACTIONS
            }
            Self::Put { .. } | Self::Delete { .. } | Self::Truncate { .. } | Self::Verify => {
                Level::INITIAL
            }
            Self::Write(_) | Self::Batch(_) | Self::Series(_)
                if self.writes().iter().any(Write::ends_at_a_time) =>
            {
                Level::ABSOLUTE_EXPIRY
            }
            Self::Scrub | Self::NoteCompared { .. } => Level::SCRUBS,
            Self::Write(_) | Self::Batch(_) | Self::Expire { .. } | Self::Tick => {
                Level::TTL_AND_BATCHES
            }
            Self::KeepEvents { with_touches: true, .. } => Level::TOUCH_EVENTS,
            Self::SetReadOnly { .. } | Self::Restore { .. } => Level::BACKUPS_AND_MIRRORS,
            Self::KeepEvents { .. } | Self::ForgetEvents => Level::WATCHES_AND_TOKENS,
            Self::Series(_) => Level::WRITE_SERIES,
        }
    }
}

impl Restored {
    /// Bytes that the record takes in an entry, roughly.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 48;
        let content_type = self.content_type.as_ref().map_or(0, String::len);
        OVERHEAD + self.key.len() + self.value.len() + content_type
    }
}

/// Payload of a normal entry: the commands that waited for the group together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryPayload {
    /// The commands, in the order in which they are applied.
    pub commands: Vec<Command>,
    /// What time it was for the group's leader, in unix milliseconds.
    #[serde(with = "Since::<2>")]
    pub clock_ms: u64,
    /// How far that time was ahead of the wall clock, in milliseconds.
    #[serde(with = "Since::<9>")]
    pub ahead_ms: u64,
}

/// Bytes of a payload beside its commands.
const ENVELOPE_BYTES: usize = 32;

impl EntryPayload {
    /// The time that it carries.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        Stamp { clock_ms: self.clock_ms, ahead_ms: self.ahead_ms }
    }

    /// The payload's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // Most entries are many times longer than a second attempt may cost.
        let timed = if self.clock_ms > 0 { Level::CLUSTER_CLOCK } else { Level::INITIAL };
        let level = self.commands.iter().map(Command::since).fold(timed, Level::max);
        let bytes = self.commands.iter().map(Command::size).sum::<usize>() + ENVELOPE_BYTES;
        codec::encode_from(level, self, bytes)
    }

    /// Reads a payload.
    ///
    /// # Errors
    /// [`DecodeError`] when the bytes are no payload.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }

    /// Reads the payload of an entry. Its keys and values share the entry's memory.
    ///
    /// # Errors
    /// As for [`EntryPayload::decode`].
    pub fn decode_shared(bytes: &Bytes) -> Result<Self, DecodeError> {
        codec::decode_shared(bytes)
    }
}
