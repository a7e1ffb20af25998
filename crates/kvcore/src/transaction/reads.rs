//! Reads beside transactions.
//!
//! A locked record may already be outdated, because its holder may have committed. So a
//! linearizable read looks at the applied clock, then at the lock, then at the record, and asks
//! [`must_wait`]. A live record was current after all if the holder's home then reports that it
//! [has not committed](is_uncommitted).
//!
//! A read-only transaction takes no locks. It reads all keys in passes, and starts a pass only when
//! every response of the last is in. If two passes agree, and the holders in the second were still
//! uncommitted after the first, all keys had those values at the instant between the two.

use bytes::Bytes;
use placement::PartitionId;
use serde::{Deserialize, Serialize};

use super::coordinator::Outcome;
pub use super::part::Part;
use crate::codec::{self, Since};
use crate::ids::LogIndex;
use crate::list::List;
use crate::partition::transaction::{Failure, Holder, Lock, TransactionId, Verdict};
use crate::partition::{Action, ClockOffset, Record, RecordHead, Write, WriteResult};
use crate::quorum::LeaderConfirmation;
pub use crate::write_delay::ReaderId;

/// Returns whether a read of one key must wait for a lock that it has found.
///
/// A read waits for one holder only. A later holder has locked the key after the read began, and
/// the record was current at that instant. But it may have extended the record's TTL, so a record
/// counts as expired only without a lock.
#[must_use]
pub fn must_wait(lock: &Lock, waited_for: Option<TransactionId>, is_expired: bool) -> bool {
    lock.affects_read(is_expired)
        && (is_expired || waited_for.is_none_or(|holder| holder == lock.holder))
}

/// Returns whether an attempt has not committed so far, given its home's decision, and the floor from
/// after that was read. At or below the floor, a commit may have been forgotten.
#[must_use]
pub fn is_uncommitted(id: TransactionId, verdict: Option<&Verdict>, floor_ms: u64) -> bool {
    verdict.map_or(id.timestamp_ms > floor_ms, |verdict| *verdict == Verdict::Aborted)
}

/// Returns the encoded record of a key whose value was not fetched.
#[must_use]
pub fn without_value(RecordHead { version, expires_at_ms }: RecordHead) -> Bytes {
    Record { version, expires_at_ms, content_type: None, value: Bytes::new() }.encode()
}

/// A request to read keys of one partition from one snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotRequest {
    #[serde(with = "crate::list")]
    pub keys: List<KeyRequest>,
    /// The limit on the size of the values.
    pub bytes_max: u32,
    #[serde(with = "Since::<16>")]
    pub locks: LockPolicy,
    /// Asks the leader to [delay](crate::write_delay::WriteDelay) writes to the keys for up to this many
    /// milliseconds.
    #[serde(with = "Since::<16>")]
    pub delay: Option<(ReaderId, u64)>,
    /// What the last pass has found, if [`SnapshotResponse::Unchanged`] would be enough.
    #[serde(with = "Since::<16>")]
    pub known: Option<KnownState>,
    /// The sender's confirmation of the leader, sampled for this attempt.
    #[serde(with = "Since::<19>")]
    pub confirmation: Option<LeaderConfirmation>,
    /// Whether Redis hashes may be returned like keys whose values were not requested.
    #[serde(with = "Since::<19>")]
    pub omits_hashes: bool,
}

/// The conditions under which a [`SnapshotRead`] would have the same result again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KnownState {
    pub applied: LogIndex,
    /// The partition time at which the first live key expires.
    pub expires_ms: u64,
}

/// What a leader does about the transactions that have locked live records for writing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockPolicy {
    /// It waits for those that may have committed, so the snapshot is current.
    #[default]
    Wait,
    /// It waits for these, and reports the others.
    Report { wait_for: Vec<TransactionId> },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyRequest {
    #[serde(deserialize_with = "codec::shared")]
    pub key: Bytes,
    pub with_value: bool,
}

/// The response to a [`SnapshotRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SnapshotResponse {
    Read(SnapshotRead),
    /// The values exceed the request's limit. Only version 0.6.0 sends this.
    TooLarge,
    /// Each attempt has met another lock, or the reader must end its delay before it waits for one.
    Contended,
    /// The partition is still in the request's known state.
    Unchanged,
    /// Like `TooLarge`, with the average size of the values that the leader has seen.
    TooLargeWith {
        value_bytes: u32,
    },
}

/// The keys of one partition, as of one instant.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotRead {
    /// One for each requested key.
    pub keys: Vec<KeyRead>,
    /// An applied index from before the snapshot was taken.
    pub applied: LogIndex,
    /// The keys' [last changes](crate::lock_gate::LockGate::last_changes), after the snapshot was taken.
    pub last_removal: LogIndex,
    pub last_touch: LogIndex,
    pub offset: ClockOffset,
    /// The keys may be outdated if one of these attempts has committed.
    #[serde(with = "Since::<16>")]
    pub holders: Vec<Holder>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyRead {
    /// The head of the stored record, even if it has expired.
    pub head: Option<RecordHead>,
    pub is_live: bool,
    /// The stored record, if it is live and its value was requested.
    pub record: Option<Bytes>,
}

impl SnapshotRequest {
    #[must_use]
    pub fn has_values(&self) -> bool {
        self.keys.iter().any(|key| key.with_value)
    }

    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.keys.iter().map(|it| 16 + it.key.len()).sum()
    }
}

impl SnapshotResponse {
    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        let Self::Read(read) = self else { return 0 };
        64 * (1 + read.holders.len()) + 32 * read.keys.len() + read.record_bytes()
    }
}

impl SnapshotRead {
    #[must_use]
    pub fn known_state(&self) -> KnownState {
        let times =
            self.keys.iter().filter(|it| it.is_live).filter_map(|it| it.head?.expires_at_ms);
        KnownState { applied: self.applied, expires_ms: times.min().unwrap_or(u64::MAX) }
    }

    /// Returns the size of the records.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.keys.iter().flat_map(|key| &key.record).map(Bytes::len).sum()
    }

    /// Returns the size of the records' values.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        let records = self.keys.iter().filter_map(|key| Record::decode(key.record.clone()?).ok());
        records.map(|record| record.value.len()).sum()
    }

    /// Returns whether every key had the same state at all times from this read to a later one.
    ///
    /// Versions never repeat, so equal heads leave only two gaps: an absent key may have been
    /// created and removed, and an expiry time may have been changed and changed back.
    #[must_use]
    pub fn is_unchanged_in(&self, later: &Self) -> bool {
        let is_unchanged = |(first, second): (&KeyRead, &KeyRead)| {
            let last_change =
                if first.head.is_some() { later.last_touch } else { later.last_removal };
            (first.head, first.is_live) == (second.head, second.is_live)
                && last_change <= self.applied
        };
        self.keys.len() == later.keys.len() && self.keys.iter().zip(&later.keys).all(is_unchanged)
    }
}

/// A transaction that only reads and checks keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadOnlyTransaction {
    parts: Vec<Part>,
}

impl ReadOnlyTransaction {
    #[must_use]
    pub fn new(writes: Vec<Write>, partition_of: impl Fn(&[u8]) -> PartitionId) -> Self {
        Self { parts: Part::split(writes, partition_of) }
    }

    /// Returns the operations by partition. With only one part, one pass is enough.
    #[must_use]
    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    #[must_use]
    pub fn has_conditions(&self) -> bool {
        self.parts.iter().any(Part::has_conditions)
    }

    /// Returns the outcome, given a pass over each part. It needs another pass to confirm it, unless
    /// a condition has failed and no holder was reported.
    #[must_use]
    pub fn evaluate(&self, reads: &[SnapshotRead]) -> Outcome {
        let mut all: Vec<(u32, WriteResult)> = Vec::new();
        for (part, SnapshotRead { keys, offset, .. }) in self.parts.iter().zip(reads) {
            for ((write, position), read) in part.writes.iter().zip(&part.positions).zip(keys) {
                let head = read.head.filter(|_| read.is_live).map(|it| offset.head_to_wall(it));
                let result = if !write.condition.holds(head) {
                    WriteResult::ConditionFailed(head.map(|head| head.version))
                } else if write.action == Action::Read {
                    WriteResult::Read(read.record.clone().map(|it| offset.encoded_to_wall(it)))
                } else {
                    WriteResult::Checked
                };
                all.push((*position, result));
            }
        }
        all.sort_by_key(|(position, _)| *position);
        match all.iter().find(|(_, result)| !result.is_success()).cloned() {
            Some((position, result)) => Outcome::Failed(Failure { position, result }),
            None => Outcome::Committed(all.into_iter().map(|(_, result)| result).collect()),
        }
    }
}

impl Part {
    /// Returns the request for a pass, with the values of the gets whose index `needs_value` accepts.
    #[must_use]
    pub fn request(&self, needs_value: impl Fn(usize) -> bool) -> SnapshotRequest {
        let key = |(index, write): (usize, &Write)| KeyRequest {
            key: write.key.clone(),
            with_value: write.action == Action::Read && needs_value(index),
        };
        let keys = self.writes.iter().enumerate().map(key).collect();
        SnapshotRequest { keys, ..SnapshotRequest::default() }
    }
}
