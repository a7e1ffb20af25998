//! Reads beside transactions.
//!
//! A locked record may already be outdated, because its holder may have committed. So a
//! linearizable read looks at the applied clock, then at the lock, then at the record, and asks
//! [`must_wait`].
//!
//! A read-only transaction takes no locks. It reads all keys, and once every response is in, it
//! reads their versions again. If no key has changed in between, all had those values at the instant
//! between the two passes.

use bytes::Bytes;
use placement::PartitionId;
use serde::{Deserialize, Serialize};

use super::coordinator::Outcome;
pub use super::part::Part;
use crate::codec;
use crate::ids::LogIndex;
use crate::partition::transaction::{Failure, Lock, TransactionId};
use crate::partition::{Action, ClockOffset, RecordHead, Write, WriteResult};

/// A read-only transaction takes locks after its passes have differed this often.
pub const OPTIMISTIC_ATTEMPTS: usize = 2;

/// Returns whether a read of one key must wait for a lock that it has found.
///
/// A read waits for one holder only. A later holder has locked the key after the read began, and
/// the record was current at that instant. But it may have extended the record's TTL, so a record
/// counts as expired only without a lock.
#[must_use]
pub fn must_wait(lock: &Lock, waited_for: Option<TransactionId>, is_expired: bool) -> bool {
    is_expired || waited_for.is_none_or(|holder| holder == lock.holder)
}

/// A request to read keys of one partition from one snapshot, in which none of them is locked.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SnapshotRequest {
    pub keys: Vec<KeyRequest>,
    /// The limit on the size of the values.
    pub bytes_max: u32,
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
    /// The values exceed the request's limit.
    TooLarge,
    /// Each attempt has met another lock. Read the keys through the log, which is fair.
    Contended,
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
    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.keys.iter().map(|it| 16 + it.key.len()).sum()
    }
}

impl SnapshotRead {
    /// Returns the size of the records.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.keys.iter().flat_map(|key| &key.record).map(Bytes::len).sum()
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

    /// Returns the outcome, given the first pass over each part. A failed condition is final,
    /// but a success needs the second pass.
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
    /// Returns the request of the first pass, whose values may have up to `bytes_max` bytes.
    #[must_use]
    pub fn first_pass(&self, bytes_max: usize) -> SnapshotRequest {
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX);
        let key = |write: &Write| KeyRequest {
            key: write.key.clone(),
            with_value: write.action == Action::Read,
        };
        SnapshotRequest { keys: self.writes.iter().map(key).collect(), bytes_max }
    }

    /// Returns the request of the second pass, which reads no values.
    #[must_use]
    pub fn second_pass(&self) -> SnapshotRequest {
        let key = |write: &Write| KeyRequest { key: write.key.clone(), with_value: false };
        SnapshotRequest { keys: self.writes.iter().map(key).collect(), bytes_max: 0 }
    }
}
