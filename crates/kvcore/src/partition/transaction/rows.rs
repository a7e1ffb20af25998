//! The system rows of transactions: locks, intents and decisions. Their keys are described in
//! [`crate::partition::system`].

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use migration::counter;
use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use super::command::TransactionCommand;
use crate::codec::Since;
use crate::partition::system::{DECISION, INTENT, LOCK};
use crate::partition::{ClockOffset, Command, Write, WriteResult};

/// Identifies one attempt of a transaction.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TransactionId {
    /// When the attempt began, in Unix milliseconds. A wrong time can only delay the transaction.
    pub timestamp_ms: u64,
    pub random: u64,
}

/// Orders transactions that want the same key. The lower value is the older transaction, which goes
/// first. All attempts of a transaction have the same priority, so it cannot starve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Priority {
    /// When the first attempt began, in Unix milliseconds.
    pub timestamp_ms: u64,
    pub coordinator: NodeId,
    /// Counts the coordinator's transactions.
    pub sequence: u64,
}

/// An attempt that holds locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Holder {
    pub id: TransactionId,
    /// The partition that decides the attempt.
    pub home: PartitionId,
    pub priority: Option<Priority>,
}

counter! {
    /// Identifies one intent or hold in its partition. A duplicate command that arrives after the
    /// original has ended gets another ticket.
    Ticket(u64)
}

/// Identifies a cut: a state of every partition, in which each transaction is whole or absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CutId(pub u64);

/// A lock on a key. It excludes writes and other locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lock {
    pub holder: TransactionId,
    /// The partition that decides the holder.
    pub home: PartitionId,
    /// When the key was locked, in Unix milliseconds of partition time.
    pub since_ms: u64,
    /// The partition time from which the holder is presumed to have failed.
    pub overdue_ms: u64,
    #[serde(with = "Since::<16>")]
    pub priority: Option<Priority>,
    /// Whether the holder is known not to write the key.
    #[serde(with = "Since::<16>")]
    pub is_read_only: bool,
}

/// The prepared operations of a participant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// What the locks on the keys of `writes` share. The writes take effect as of its `since_ms`.
    pub lock: Lock,
    pub ticket: Ticket,
    /// The partition's offset when the intent was stored.
    pub offset: ClockOffset,
    /// The operations, without conditions. Reads are reduced to checks.
    pub writes: Vec<Write>,
}

/// A home's record of how a transaction ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// When the decision was stored, in Unix milliseconds of partition time.
    pub at_ms: u64,
    pub verdict: Verdict,
}

/// How a transaction ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    Aborted,
    Committed {
        /// The ticket of each participant's intent.
        tickets: Vec<(PartitionId, Ticket)>,
        /// The results of the home's operations, for a coordinator that has missed the response.
        /// Large values are replaced by [`WriteResult::ReadSkipped`].
        results: Vec<WriteResult>,
        /// The wall time at which the TTLs in the participants start.
        #[serde(with = "Since::<16>")]
        committed_ms: Option<u64>,
    },
}

impl TransactionId {
    fn row(self, kind: u8) -> Bytes {
        [&[kind][..], &self.timestamp_ms.to_be_bytes(), &self.random.to_be_bytes()].concat().into()
    }

    /// Decodes the row key of an intent or a decision.
    #[must_use]
    pub fn of_row(row: &[u8]) -> Option<Self> {
        let (&(INTENT | DECISION), id) = row.split_first()? else { return None };
        let (timestamp_ms, random) = id.split_first_chunk()?;
        let random = u64::from_be_bytes(random.try_into().ok()?);
        Some(Self { timestamp_ms: u64::from_be_bytes(*timestamp_ms), random })
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{:016x}", self.timestamp_ms, self.random)
    }
}

impl fmt::Display for CutId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

impl CutId {
    /// Parses the form that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        u64::from_str_radix(text, 16).ok().map(Self).filter(|id| id.to_string() == text)
    }
}

impl Lock {
    /// The first byte of every lock's row key. The locked key follows.
    pub const PREFIX: [u8; 1] = [LOCK];

    /// Returns the row key of a key's lock.
    #[must_use]
    pub fn row(key: &[u8]) -> Bytes {
        [&Self::PREFIX[..], key].concat().into()
    }

    /// Returns whether the lock can make a read of its key outdated. An expiry is a change of the key,
    /// which must not show while any holder relies on the live record.
    #[must_use]
    pub fn affects_read(&self, is_expired: bool) -> bool {
        is_expired || !self.is_read_only
    }

    /// Returns whether the lock has outlived its TTL at partition time `clock_ms`.
    #[must_use]
    pub fn is_overdue(&self, clock_ms: u64) -> bool {
        clock_ms >= self.overdue_ms
    }
}

impl From<Lock> for Holder {
    fn from(lock: Lock) -> Self {
        Self { id: lock.holder, home: lock.home, priority: lock.priority }
    }
}

impl Intent {
    /// The first byte of every intent's row key.
    pub const PREFIX: [u8; 1] = [INTENT];

    #[must_use]
    pub fn row(id: TransactionId) -> Bytes {
        id.row(INTENT)
    }

    /// Returns the lock on each key, including the keys that are only read.
    #[must_use]
    pub fn locks(&self) -> BTreeMap<&Bytes, Lock> {
        let read_only = Lock { is_read_only: self.lock.priority.is_some(), ..self.lock };
        let mut locks = BTreeMap::new();
        for write in &self.writes {
            locks.entry(&write.key).or_insert(read_only).is_read_only &=
                !write.action.changes_key();
        }
        locks
    }

    /// Returns whether any of the operations may change a key.
    #[must_use]
    pub fn is_writing(&self) -> bool {
        self.writes.iter().any(|write| write.action.changes_key())
    }
}

impl Decision {
    /// The first byte of every decision's row key.
    pub const PREFIX: [u8; 1] = [DECISION];

    #[must_use]
    pub fn row(id: TransactionId) -> Bytes {
        id.row(DECISION)
    }
}

impl Verdict {
    /// Returns the participants that must be resolved before the decision may be forgotten. An
    /// abort has none, because the floor stands in for it.
    pub fn participants(&self) -> impl Iterator<Item = PartitionId> {
        self.tickets().iter().map(|(partition, _)| *partition)
    }

    /// Returns the command that resolves a participant's intent by this verdict.
    #[must_use]
    pub fn resolve(&self, id: TransactionId, participant: PartitionId) -> Command {
        let ticket = self.tickets().iter().find(|(it, _)| *it == participant).map(|(_, it)| *it);
        let committed_ms =
            if let Self::Committed { committed_ms, .. } = self { *committed_ms } else { None };
        Command::Transaction(TransactionCommand::Resolve { id, ticket, committed_ms })
    }

    fn tickets(&self) -> &[(PartitionId, Ticket)] {
        match self {
            Self::Aborted => &[],
            Self::Committed { tickets, .. } => tickets,
        }
    }
}
