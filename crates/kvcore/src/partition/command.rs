//! The commands in a partition's log: client writes and internal commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::clock::{EntryTime, TimeBase};
use super::closure::Closure;
use super::record::RecordHead;
use super::transaction::TransactionCommand;
use super::verdict::Verdict;
use super::write::{Action, IdempotencyKey, Lifetime, Write, short_content_type};
use crate::codec::{self, DecodeError, Since};
use crate::ids::{LogIndex, Version};
use crate::level::Level;

/// Size limits for commands. They are checked when a request is parsed, and again when a forwarded
/// command arrives.
pub struct Limits;

impl Limits {
    /// The maximum key length.
    pub const KEY_BYTES_MAX: usize = 4096;
    /// The maximum number of writes in a series, or in a batch with an idempotency key. Log entries
    /// and idempotency records are laid out by it, so it cannot change.
    pub const BATCH_MAX: usize = 1000;
    /// The maximum number of distinct keys that a Redis command reads or writes atomically. See
    /// [`Limits::atomic_keys_max`].
    pub const ATOMIC_KEYS_MAX: usize = 10_000;
    /// The maximum total size of the records that an atomic batch reads.
    pub const BATCH_READ_BYTES_MAX: usize = 16 << 20;
    /// The maximum total size of the values that an atomic batch appends to or touches.
    pub const BATCH_REWRITTEN_BYTES_MAX: usize = 16 << 20;
    /// The maximum content type length.
    pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
    /// The upper bound for the configurable value size limit.
    pub const VALUE_BYTES_CEILING: usize = 16 << 20;

    /// Returns the maximum number of keys in an atomic request that every node of a cluster at
    /// `level` accepts.
    #[must_use]
    pub fn atomic_keys_max(level: Level) -> usize {
        if level >= Level::LARGE_ATOMIC_REQUESTS { Self::ATOMIC_KEYS_MAX } else { Self::BATCH_MAX }
    }
}

/// A write's precondition on its key. It is evaluated when the command is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Condition {
    /// No precondition.
    #[default]
    Always,
    /// The key is absent (`If-None-Match: *`).
    Absent,
    /// The key is present (`If-Match: *`).
    Present,
    /// The key is present with this version (`If-Match: "V"`).
    Version(Version),
    /// The key is present with this version and this expiry time, in wall time. The version alone
    /// is not enough, because a touch changes only the expiry time. Since feature level 11.
    Unchanged(RecordHead),
}

impl Condition {
    /// Returns the condition that a key is unchanged since a client read it.
    #[must_use]
    pub fn unchanged_since(read: Option<RecordHead>) -> Self {
        read.map_or(Self::Absent, Self::Unchanged)
    }

    /// Evaluates the condition. The expiry time in `current` must be in wall time.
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

/// Why a command needs disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceNeed {
    /// The command frees space, and needs only a little to do so.
    ToFreeSpace,
    /// The command stores values.
    ForValues,
}

/// A command in a partition's log. Add new variants only at the end, because the variant index is
/// stored.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Stores a value.
    Put {
        #[serde(deserialize_with = "codec::shared")]
        key: Bytes,
        #[serde(deserialize_with = "codec::shared")]
        value: Bytes,
        #[serde(deserialize_with = "short_content_type")]
        content_type: Option<String>,
        condition: Condition,
    },
    /// Deletes a key. Deleting an absent key succeeds.
    Delete {
        #[serde(deserialize_with = "codec::shared")]
        key: Bytes,
        condition: Condition,
    },
    /// Truncates the log up to and including an index.
    Truncate { through: LogIndex },
    /// Computes the digest of the state after this command's entry. No later entry is applied in
    /// the same write batch.
    Verify,
    /// Like [`Command::Verify`], but no move waits for it, so the data is read at a limited rate.
    /// Since feature level 3.
    Scrub,
    /// Records that all replicas were compared. Since feature level 3.
    RecordComparison {
        /// Whether the replicas differ.
        differ: bool,
        #[serde(with = "Since::<19>")]
        verdict: Option<Box<Verdict>>,
    },
    /// A write that `Put` and `Delete` cannot express. Since feature level 3.
    Write(Write),
    /// Applies writes to keys of this partition atomically. Since feature level 3.
    Batch(Vec<Write>),
    /// Removes expired rows. Each is checked again when the command is applied. Since feature
    /// level 3.
    Expire {
        /// Rows of the expiry index.
        due: Vec<Bytes>,
    },
    /// A no-op whose entry advances the partition's clock. Since feature level 3.
    Tick,
    /// Retains events for the next `millis` milliseconds. Since feature level 4.
    KeepEvents {
        millis: u64,
        /// Whether a touch also emits an event.
        #[serde(with = "Since::<5>")]
        with_touches: bool,
        /// The disk space for events while no watch needs them, or 0 for a watch.
        #[serde(with = "Since::<16>")]
        bytes_max: u64,
    },
    /// Removes a bounded number of events that no watch needs. Since feature level 4.
    TrimEvents,
    /// Applies writes in order. Each write succeeds or fails on its own. Since feature level 4 for one
    /// key, and since level 17 for any keys of the partition.
    Series(Vec<Write>),
    /// Stores records from a backup under new versions. Since feature level 5.
    Restore {
        /// All versions issued from now on are higher than this version.
        above: Version,
        /// If empty, the command only raises the version counter.
        records: Vec<RestoredRecord>,
    },
    /// Rejects client writes for the next `millis` milliseconds. Zero makes the partition writable
    /// again, and so also reopens a retired partition. Since feature level 5.
    SetReadOnly { millis: u64 },
    /// A step of a transaction, or of a backup's cut. Since feature level 15.
    Transaction(TransactionCommand),
    /// Retains events only for as long as watches need them. Since feature level 17.
    StopRecording,
    /// Closes the partition to clients, or reopens it with `None`. Since feature level 19.
    SetClosure(Option<Closure>),
    /// An admin's [`Command::Series`], which a closed partition does not reject. Since feature level 19.
    Bypass(Vec<Write>),
    /// Skips the versions of writes that the partition may have lost. Since feature level 19.
    RaiseVersions { above: Version },
}

/// A record from a backup.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RestoredRecord {
    #[serde(deserialize_with = "codec::shared")]
    pub key: Bytes,
    #[serde(deserialize_with = "codec::shared")]
    pub value: Bytes,
    #[serde(deserialize_with = "short_content_type")]
    pub content_type: Option<String>,
    /// The expiry time, in Unix milliseconds of wall time.
    pub expires_at_ms: Option<u64>,
}

impl Command {
    /// Returns the command's key, or its first key if it has several. Internal commands have no
    /// key.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } => Some(key),
            Self::Write(write) => Some(&write.key),
            Self::Batch(writes) | Self::Series(writes) | Self::Bypass(writes) => {
                writes.first().map(|write| &write.key)
            }
            Self::Restore { records, above: _ } => records.first().map(|record| &record.key),
            Self::Transaction(step) => step.writes().first().map(|write| &write.key),
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => None,
        }
    }

    /// Returns the client keys that the command reads or writes, possibly with duplicates.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.accesses().map(|(key, _)| key)
    }

    /// Like [`Command::keys`], but also returns whether the command writes or locks each key.
    pub fn accesses(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        let restored = if let Self::Restore { records, .. } = self { &records[..] } else { &[] };
        let plain = self.key().filter(|_| matches!(self, Self::Put { .. } | Self::Delete { .. }));
        let stored = plain.into_iter().chain(restored.iter().map(|record| &record.key));
        let locks = matches!(self, Self::Transaction(TransactionCommand::Prepare(_)));
        let writes =
            self.writes().iter().map(move |it| (&it.key, locks || it.action.changes_key()));
        stored.map(|key| (key, true)).chain(writes)
    }

    /// Returns the keys to which the command can add data, each with about the most bytes that it adds.
    pub fn additions(&self) -> impl Iterator<Item = (&Bytes, usize)> {
        let plain = if let Self::Put { key, .. } = self { Some((key, self.size())) } else { None };

        let restored = if let Self::Restore { records, .. } = self { &records[..] } else { &[] };
        let restored = restored.iter().map(|record| (&record.key, record.size()));

        let writes = self.writes().iter().filter(|write| write.can_add_data());
        plain.into_iter().chain(restored).chain(writes.map(|write| (&write.key, write.size())))
    }

    /// Returns the number of keys or rows that the command lists, and at least one.
    #[must_use]
    pub fn operations(&self) -> usize {
        let expired = if let Self::Expire { due } = self { due.len() } else { 0 };
        (self.keys().count() + expired).max(1)
    }

    /// Returns the approximate bytes that applying the command stores. The writes of a prepare are
    /// stored twice: in the intent, and then in the records.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        match self {
            Self::Transaction(TransactionCommand::Prepare(_)) => 2 * self.size(),
            _ => self.size(),
        }
    }

    /// Returns the approximate encoded size in bytes. Used only for limits.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 32;
        match self {
            Self::Put { key, value, content_type, .. } => {
                OVERHEAD + key.len() + value.len() + content_type.as_ref().map_or(0, String::len)
            }
            Self::Delete { key, .. } => OVERHEAD + key.len(),
            Self::Write(write) => OVERHEAD + write.size(),
            Self::Batch(writes) | Self::Series(writes) | Self::Bypass(writes) => {
                OVERHEAD + writes.iter().map(Write::size).sum::<usize>()
            }
            Self::Expire { due } => OVERHEAD + due.iter().map(|row| 8 + row.len()).sum::<usize>(),
            Self::Transaction(step) => OVERHEAD + step.size(),
            Self::Restore { records, above: _ } => {
                OVERHEAD + records.iter().map(RestoredRecord::size).sum::<usize>()
            }
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => OVERHEAD,
        }
    }

    /// Returns the command's [`Write`]s. A plain put or delete has none.
    #[must_use]
    pub fn writes(&self) -> &[Write] {
        match self {
            Self::Transaction(step) => step.writes(),
            Self::Write(write) => std::slice::from_ref(write),
            Self::Batch(writes) | Self::Series(writes) | Self::Bypass(writes) => writes,
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::Restore { .. }
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => &[],
        }
    }

    /// Converts independent writes to a [`Command::Bypass`]. Returns other commands unchanged.
    #[must_use]
    pub fn into_bypass(self) -> Self {
        let (key, action, condition) = match self {
            Self::Put { key, value, content_type, condition } => {
                (key, Action::Put { value, content_type, lifetime: Lifetime::Unlimited }, condition)
            }
            Self::Delete { key, condition } => (key, Action::Delete, condition),
            Self::Write(write) => return Self::Bypass(vec![write]),
            Self::Series(writes) => return Self::Bypass(writes),
            other => return other,
        };
        Self::Bypass(vec![Write { key, action, condition, idempotency_key: None }])
    }

    /// Returns whether this is a series of writes to different keys. It must not wait for a lock on one
    /// of them, because the other writes would wait too.
    #[must_use]
    pub fn is_multi_key_series(&self) -> bool {
        matches!(self, Self::Series(writes) | Self::Bypass(writes) if writes.iter().any(|write| write.key != writes[0].key))
    }

    fn idempotency_keys(&self) -> impl Iterator<Item = &IdempotencyKey> {
        let of_commit = match self {
            Self::Transaction(TransactionCommand::Commit(commit)) => commit.idempotency.as_ref(),
            _ => None,
        };
        let of_writes = self.writes().iter().flat_map(|write| &write.idempotency_key);
        of_writes.chain(of_commit.map(|request| &request.key))
    }

    /// Returns whether the command is safe to retry.
    #[must_use]
    pub fn is_idempotent(&self) -> bool {
        if let Self::Transaction(step) = self {
            return step.is_idempotent();
        }
        self.is_deduplicated()
            || matches!(
                self,
                Self::Restore { .. }
                    | Self::SetReadOnly { .. }
                    | Self::SetClosure(_)
                    | Self::StopRecording
            )
    }

    /// Returns whether idempotency keys cover all the command's writes.
    #[must_use]
    pub fn is_deduplicated(&self) -> bool {
        if let Self::Transaction(step) = self {
            return matches!(step, TransactionCommand::Commit(it) if it.idempotency.is_some());
        }
        let writes = self.writes();
        !writes.is_empty() && writes.iter().all(|write| write.idempotency_key.is_some())
    }

    /// Returns whether this is a client command that may change a key.
    #[must_use]
    pub fn changes_keys(&self) -> bool {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::Restore { .. } => true,
            Self::Write(_)
            | Self::Batch(_)
            | Self::Series(_)
            | Self::Bypass(_)
            | Self::Transaction(_) => self.writes().iter().any(|write| write.action.changes_key()),
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => false,
        }
    }

    /// Returns the keys whose whole values are rewritten, however small the command is.
    #[must_use]
    pub fn rewritten_keys(&self) -> BTreeSet<&Bytes> {
        let rewrites = |write: &&Write| write.action.rewrites_value();
        self.writes().iter().filter(rewrites).map(|write| &write.key).collect()
    }

    /// Caps the size of the resulting values.
    pub fn limit_values(&mut self, bytes_max: usize) {
        match self {
            Self::Write(write) => write.limit_value(bytes_max),
            Self::Transaction(step) => step.limit_values(bytes_max),
            Self::Batch(writes) | Self::Series(writes) | Self::Bypass(writes) => {
                writes.iter_mut().for_each(|write| write.limit_value(bytes_max));
            }
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::Restore { .. }
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => {}
        }
    }

    /// Adds `by_ms` to the receive time of each idempotency key, to convert it from wall time to
    /// partition time.
    pub fn shift_received_time(&mut self, by_ms: i64) {
        self.update_idempotency_keys(|key| {
            key.received_ms = key.received_ms.saturating_add_signed(by_ms);
        });
    }

    /// Sets [`IdempotencyKey::valid_until_ms`] in each idempotency key.
    pub fn set_valid_until(&mut self, until_ms: u64) {
        self.update_idempotency_keys(|key| key.valid_until_ms = Some(until_ms));
    }

    fn update_idempotency_keys(&mut self, update: impl FnMut(&mut IdempotencyKey)) {
        let writes = match self {
            Self::Write(write) => std::slice::from_mut(write),
            Self::Transaction(step) => {
                return step.idempotency_key_mut().into_iter().for_each(update);
            }
            Self::Batch(writes) | Self::Series(writes) | Self::Bypass(writes) => &mut writes[..],
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Expire { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::Restore { .. }
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => return,
        };
        writes.iter_mut().filter_map(|write| write.idempotency_key.as_mut()).for_each(update);
    }

    /// Returns why the command needs disk space, or `None` if it is admitted even when the disks
    /// are full.
    #[must_use]
    pub fn space_need(&self) -> Option<SpaceNeed> {
        match self {
            Self::Put { .. } => Some(SpaceNeed::ForValues),
            Self::Delete { .. } => Some(SpaceNeed::ToFreeSpace),
            Self::Write(write) => Some(write.space_need()),
            Self::Batch(writes) | Self::Series(writes) | Self::Bypass(writes) => {
                writes.iter().map(Write::space_need).max()
            }
            Self::Transaction(TransactionCommand::Hold { .. }) => Some(SpaceNeed::ToFreeSpace),
            Self::Transaction(step) => step.writes().iter().map(Write::space_need).max(),
            Self::Expire { .. } => Some(SpaceNeed::ToFreeSpace),
            Self::Restore { .. } => Some(SpaceNeed::ForValues),
            Self::Truncate { .. }
            | Self::Verify
            | Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => None,
        }
    }

    /// Whether the command's entry must carry the current time. Only plain puts and deletes, the
    /// commands that release locks, and those that keep the log and moves going, can be proposed
    /// before a new leader knows the cluster's time.
    #[must_use]
    pub fn needs_clock(&self, has_expiring_rows: bool) -> bool {
        match self {
            // A condition treats an expired key as absent.
            Self::Put { condition, .. } | Self::Delete { condition, .. } => {
                has_expiring_rows && *condition != Condition::Always
            }
            Self::Truncate { .. } | Self::Verify => false,
            Self::Transaction(step) => step.needs_clock(),
            Self::Series(writes) if writes.iter().all(Write::is_plain) => {
                has_expiring_rows && writes.iter().any(|write| write.condition != Condition::Always)
            }
            Self::Scrub
            | Self::RecordComparison { .. }
            | Self::Write(_)
            | Self::Batch(_)
            | Self::Series(_)
            | Self::Bypass(_)
            | Self::Expire { .. }
            | Self::Tick
            | Self::RaiseVersions { .. }
            | Self::KeepEvents { .. }
            | Self::StopRecording
            | Self::TrimEvents
            | Self::Restore { .. }
            | Self::SetClosure(_)
            | Self::SetReadOnly { .. } => true,
        }
    }

    /// Returns the lowest feature level that supports this command.
    #[must_use]
    pub fn since(&self) -> Level {
        let has_two_spellings =
            |idempotency_key: &IdempotencyKey| idempotency_key.as_sent() != idempotency_key.text;
        match self {
            Self::SetClosure(_) | Self::Bypass(_) => Level::CLOSURES,
            _ if self.idempotency_keys().any(|key| key.valid_until_ms.is_some()) => {
                Level::WRITE_STAMPS
            }
            _ if self.writes().iter().any(Write::is_bounded) => Level::BOUNDED_COUNTERS,
            _ if self.idempotency_keys().any(|key| key.hashes_long_key) => {
                Level::HASHED_IDEMPOTENCY_ROWS
            }
            _ if self.writes().iter().any(|write| matches!(write.action, Action::Patch { .. })) => {
                Level::PARTIAL_VALUES
            }
            _ if self.is_multi_key_series() => Level::MULTI_KEY_SERIES,
            Self::Transaction(step) => step.since(),
            _ if self.writes().iter().flat_map(|it| &it.idempotency_key).any(|it| it.is_packed) => {
                Level::PACKED_RESULTS
            }
            _ if self.writes().iter().any(|write| write.action == Action::DeleteIfPresent) => {
                Level::MULTI_KEY_COMMANDS
            }
            _ if self
                .writes()
                .iter()
                .filter_map(|it| it.idempotency_key.as_ref())
                .any(has_two_spellings) =>
            {
                Level::UNQUOTED_IDEMPOTENCY_KEYS
            }
            Self::Put { condition: Condition::Unchanged(_), .. }
            | Self::Delete { condition: Condition::Unchanged(_), .. } => Level::REDIS_TRANSACTIONS,
            Self::Write(_) | Self::Batch(_) | Self::Series(_)
                if self.writes().iter().any(Write::validates_reads) =>
            {
                Level::REDIS_TRANSACTIONS
            }
            Self::Put { .. } | Self::Delete { .. } | Self::Truncate { .. } | Self::Verify => {
                Level::INITIAL
            }
            Self::Write(_) | Self::Batch(_) | Self::Series(_)
                if self.writes().iter().any(Write::has_absolute_expiry) =>
            {
                Level::ABSOLUTE_EXPIRY
            }
            Self::RecordComparison { verdict: Some(_), .. } => Level::VERDICTS,
            Self::Scrub | Self::RecordComparison { .. } => Level::SCRUBS,
            Self::Write(_) | Self::Batch(_) | Self::Expire { .. } | Self::Tick => {
                Level::TTL_AND_BATCHES
            }
            Self::KeepEvents { bytes_max: 1.., .. } => Level::CONTINUOUS_BACKUPS,
            Self::KeepEvents { with_touches: true, .. } => Level::TOUCH_EVENTS,
            Self::SetReadOnly { .. } | Self::Restore { .. } => Level::BACKUPS_AND_MIRRORS,
            Self::KeepEvents { .. } | Self::TrimEvents => Level::WATCHES_AND_TOKENS,
            Self::Series(_) => Level::WRITE_SERIES,
            Self::StopRecording => Level::LONG_RECORDING,
            Self::RaiseVersions { .. } => Level::RAISED_VERSIONS,
        }
    }
}

impl RestoredRecord {
    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 48;
        let content_type = self.content_type.as_ref().map_or(0, String::len);
        OVERHEAD + self.key.len() + self.value.len() + content_type
    }
}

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
