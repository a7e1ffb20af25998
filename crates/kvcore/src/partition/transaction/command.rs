//! The steps of transactions and cuts, and their outcomes. Add new variants only at the end, because
//! the variant index is stored.

use bytes::Bytes;
use placement::PartitionId;
use serde::{Deserialize, Serialize};

use super::rows::{CutId, Holder, Priority, Ticket, TransactionId, Verdict};
use crate::codec::{self, Since};
use crate::level::Level;
use crate::partition::{IdempotencyError, IdempotencyKey, StoredResult, Write, WriteResult};

/// A step of a transaction, or of a backup's cut.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TransactionCommand {
    /// Evaluates a participant's operations. If they succeed, locks their keys and stores an intent.
    Prepare(Box<Prepare>),
    /// Executes the home's operations and stores the decision.
    Commit(Box<Commit>),
    /// Removes a participant's intent and locks. Applies its writes first if it has this ticket.
    Resolve {
        id: TransactionId,
        /// The participant's ticket in the decision, or `None` if the transaction is aborted.
        ticket: Option<Ticket>,
        /// The wall time at which the TTLs start. Without it, they start at the prepare.
        #[serde(with = "Since::<16>")]
        committed_ms: Option<u64>,
    },
    /// Aborts a transaction at its home, unless it is already decided.
    Abort { id: TransactionId },
    /// Removes decisions. A committed transaction must be resolved in all of its participants.
    Forget { ids: Vec<TransactionId> },
    /// Blocks the steps that write for `millis` milliseconds, replacing any earlier hold.
    Hold {
        millis: u64,
        /// Whether all other writes are blocked too.
        is_instant: bool,
    },
    /// Ends the hold with this ticket, and makes each replica keep its state for a backup. No later
    /// command may share its log entry.
    Cut { id: CutId, ticket: Ticket },
    /// Ends the hold with this ticket, without a cut.
    Release { ticket: Ticket },
    /// Keeps the locks of a live transaction from becoming overdue for another `ttl_ms`
    /// milliseconds. Since feature level 16.
    Renew { id: TransactionId, ttl_ms: u64 },
}

/// A participant's operations.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Prepare {
    pub id: TransactionId,
    pub home: PartitionId,
    pub writes: Vec<Write>,
    /// The limit on the size of the records that the operations read.
    pub read_bytes_max: u32,
    /// After this many milliseconds, a request that meets the locks may abort the transaction.
    pub ttl_ms: u64,
    /// Whether the transaction has locks only in lower partitions, so that waiting for a lock cannot
    /// deadlock. Otherwise the prepare may wait only if it has a priority.
    pub is_ordered: bool,
    /// A [reservation](crate::transaction::Reservation) or an aborted attempt, whose locks are
    /// released first.
    pub replaces: Option<TransactionId>,
    /// Set from feature level 16. It also selects read-only locks and the time of the commit.
    #[serde(with = "Since::<16>")]
    pub priority: Option<Priority>,
}

/// The home's operations, with what the participants have returned.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Commit {
    pub id: TransactionId,
    pub writes: Vec<Write>,
    /// The position of each of `writes` among the operations of the transaction.
    pub positions: Vec<u32>,
    /// The limit on the size of the records that the operations read.
    pub read_bytes_max: u32,
    /// The ticket of each participant.
    pub tickets: Vec<(PartitionId, Ticket)>,
    /// The first operation that failed in a participant. The home then changes no key: it only
    /// looks for an earlier failure in `writes`, and handles the idempotency key.
    pub failure: Option<Failure>,
    pub idempotency: Option<CommitIdempotency>,
    /// A [reservation](crate::transaction::Reservation) whose locks are released first.
    pub replaces: Option<TransactionId>,
    /// Set from feature level 16, if the transaction holds locks.
    #[serde(with = "Since::<16>")]
    pub priority: Option<Priority>,
    /// From this wall time, the attempt is aborted, because a record in a participant has expired.
    #[serde(with = "Since::<16>")]
    pub valid_until_ms: Option<u64>,
    /// Whether the participants have TTLs that start at the time of the commit.
    #[serde(with = "Since::<16>")]
    pub starts_ttls: bool,
}

/// What a home needs to deduplicate a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CommitIdempotency {
    pub key: IdempotencyKey,
    /// The tag of the home's lowest key. As for an atomic batch, the record's scope also has the prefix
    /// of the lowest key in [`Commit::writes`] with this tag.
    #[serde(deserialize_with = "codec::shared")]
    pub scope: Bytes,
    /// The fingerprint of all operations of the transaction.
    pub fingerprint: u64,
    /// The participants' results with their positions, as far as the record keeps them.
    pub results: Vec<(u32, WriteResult)>,
}

/// An operation that failed, so that its transaction changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Failure {
    /// The operation's index in the `writes` of a prepare, or else its position in the transaction.
    pub position: u32,
    pub result: WriteResult,
}

/// The outcome of a [`TransactionCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TransactionOutcome {
    /// The keys are locked. New versions in the results are provisional.
    Prepared {
        ticket: Ticket,
        results: Vec<WriteResult>,
        /// See [`Commit::valid_until_ms`].
        #[serde(with = "Since::<16>")]
        valid_until_ms: Option<u64>,
    },
    /// An operation of a prepare or commit failed.
    Failed(Failure),
    /// The operations of a prepare or commit read more than their limit.
    ReadLimit,
    /// The transaction is committed. Holds the results of the home's operations, and its wall time if
    /// the commit [starts TTLs](Commit::starts_ttls).
    Committed(Vec<WriteResult>, #[serde(with = "Since::<16>")] Option<u64>),
    /// An earlier request had the same idempotency key, so this attempt is aborted. Holds that
    /// request's stored results.
    Replayed(StoredResult),
    /// The commit was rejected because of its idempotency key.
    Rejected(IdempotencyError),
    /// The decision that an abort has stored, or that a commit or abort has found.
    Decided(Verdict),
    /// The transaction has no decision, and can no longer get one. Any remaining intent must be
    /// discarded, but the transaction may have been committed and forgotten.
    BelowFloor { floor_ms: u64 },
    /// No intent remains. Holds the results if this command has applied the intent's writes.
    Resolved(Option<Vec<WriteResult>>),
    /// The hold has begun.
    Held {
        ticket: Ticket,
        /// Whether no intent with writes remains.
        is_drained: bool,
    },
    /// The cut is taken.
    Cut {
        id: CutId,
        /// Whether an earlier command has taken the cut.
        is_repeat: bool,
    },
    /// The hold has lapsed or was replaced, or an intent with writes remains.
    CutFailed,
    /// Decisions were removed, locks were renewed, or a hold was released.
    Done,
}

impl Prepare {
    /// Returns whether the leader may queue the command behind a lock.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        self.is_ordered || self.priority.is_some()
    }

    #[must_use]
    pub fn holder(&self) -> Holder {
        Holder { id: self.id, home: self.home, priority: self.priority }
    }
}

impl Commit {
    /// Returns whether participants depend on the outcome. Otherwise the command is executed like
    /// an atomic batch, and stores no decision.
    #[must_use]
    pub fn needs_decision(&self) -> bool {
        !self.tickets.is_empty()
    }
}

impl TransactionCommand {
    /// Returns the client's operations in a prepare or commit.
    #[must_use]
    pub fn writes(&self) -> &[Write] {
        match self {
            Self::Prepare(prepare) => &prepare.writes,
            Self::Commit(commit) => &commit.writes,
            Self::Resolve { .. }
            | Self::Abort { .. }
            | Self::Forget { .. }
            | Self::Hold { .. }
            | Self::Cut { .. }
            | Self::Release { .. }
            | Self::Renew { .. } => &[],
        }
    }

    /// Returns the reservation that a prepare or commit releases, whatever its outcome.
    #[must_use]
    pub fn replaces(&self) -> Option<TransactionId> {
        match self {
            Self::Prepare(prepare) => prepare.replaces,
            Self::Commit(commit) => commit.replaces,
            Self::Resolve { .. }
            | Self::Abort { .. }
            | Self::Forget { .. }
            | Self::Hold { .. }
            | Self::Cut { .. }
            | Self::Release { .. }
            | Self::Renew { .. } => None,
        }
    }

    /// Returns the priority of a step whose transaction may hold other locks while the step waits.
    #[must_use]
    pub fn wounding_priority(&self) -> Option<Priority> {
        match self {
            // With a priority, only a transaction's single prepare is ordered.
            Self::Prepare(prepare) => prepare.priority.filter(|_| !prepare.is_ordered),
            Self::Commit(commit) => commit.priority,
            Self::Resolve { .. }
            | Self::Abort { .. }
            | Self::Forget { .. }
            | Self::Hold { .. }
            | Self::Cut { .. }
            | Self::Release { .. }
            | Self::Renew { .. } => None,
        }
    }

    /// Returns whether another attempt that blocks this step must be wounded: aborted at its home,
    /// unless it has committed. A transaction with locks then waits only for older transactions, so
    /// waits have no cycle. An attempt without a priority counts as the youngest.
    #[must_use]
    pub fn wounds(&self, holder: Holder) -> bool {
        self.wounding_priority().is_some_and(|own| holder.priority.is_none_or(|other| own <= other))
    }

    /// Returns whether the step carries a client's operations. The other steps release locks or
    /// keep writes waiting, so they bypass admission control.
    #[must_use]
    pub fn needs_admission(&self) -> bool {
        matches!(self, Self::Prepare(_) | Self::Commit(_))
    }

    /// Returns whether the step belongs to a cut.
    #[must_use]
    pub fn is_of_cut(&self) -> bool {
        matches!(self, Self::Hold { .. } | Self::Cut { .. } | Self::Release { .. })
    }

    /// Returns whether the step has operations of a transaction that spans partitions.
    #[must_use]
    pub fn spans_partitions(&self) -> bool {
        matches!(self, Self::Prepare(_))
            || matches!(self, Self::Commit(commit) if commit.needs_decision())
    }

    pub(in crate::partition) fn since(&self) -> Level {
        let is_new = match self {
            Self::Prepare(prepare) => prepare.priority.is_some(),
            Self::Commit(commit) => commit.priority.is_some(),
            Self::Renew { .. } => true,
            Self::Resolve { .. }
            | Self::Abort { .. }
            | Self::Forget { .. }
            | Self::Hold { .. }
            | Self::Cut { .. }
            | Self::Release { .. } => false,
        };
        if is_new { Level::WOUND_WAIT } else { Level::TRANSACTIONS }
    }

    /// A commit is not resent: its coordinator must know whether any attempt is unanswered.
    pub(in crate::partition) fn is_idempotent(&self) -> bool {
        !matches!(self, Self::Commit(_))
    }

    pub(in crate::partition) fn needs_clock(&self) -> bool {
        !matches!(self, Self::Resolve { .. } | Self::Abort { .. } | Self::Release { .. })
    }

    pub(in crate::partition) fn size(&self) -> usize {
        /// The approximate size of an ID, a ticket or a result.
        const ITEM_BYTES: usize = 24;
        let rest = match self {
            Self::Commit(commit) => {
                let idempotency = commit.idempotency.as_ref().map_or(0, |it| {
                    let results =
                        it.results.iter().map(|(_, result)| ITEM_BYTES + result.read_bytes());
                    it.key.text.len() + it.scope.len() + results.sum::<usize>()
                });
                idempotency + ITEM_BYTES * commit.tickets.len()
            }
            Self::Forget { ids } => ITEM_BYTES * ids.len(),
            Self::Prepare(_)
            | Self::Resolve { .. }
            | Self::Abort { .. }
            | Self::Hold { .. }
            | Self::Cut { .. }
            | Self::Release { .. }
            | Self::Renew { .. } => 0,
        };
        ITEM_BYTES + rest + self.writes().iter().map(Write::size).sum::<usize>()
    }

    pub(in crate::partition) fn limit_values(&mut self, bytes_max: usize) {
        let limit = |write: &mut Write| write.limit_value(bytes_max);
        if let Self::Prepare(prepare) = self {
            prepare.writes.iter_mut().for_each(limit);
        } else if let Self::Commit(commit) = self {
            commit.writes.iter_mut().for_each(limit);
        }
    }

    pub(in crate::partition) fn idempotency_key_mut(&mut self) -> Option<&mut IdempotencyKey> {
        let Self::Commit(commit) = self else { return None };
        commit.idempotency.as_mut().map(|request| &mut request.key)
    }
}
