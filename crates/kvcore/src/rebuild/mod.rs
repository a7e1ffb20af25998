//! Rebuilds a damaged replica from what it and the other replicas can still read (ADR 52).
//!
//! A rebuild writes a new generation with the state at one log index. It takes every row that the
//! replica can read itself. The other rows have not changed since the damaged file was written, so
//! any replica whose applied index lies between then and the rebuild's index has the same values.
//!
//! [`choose_basis`] and [`may_discard`] decide from a survey of the replicas. A driver then reads
//! [`Page`]s, which an [`Overlay`] combines, and [`Merge`] decides which rows it stores.

mod merge;
mod overlay;
mod rows;
#[cfg(test)]
mod tests;

use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

pub use self::merge::Merge;
pub use self::overlay::Overlay;
pub use self::rows::{Page, RowKey, RowQuery, RowRange};
use crate::codec::Since;
use crate::configuration::{Configuration, Member};
use crate::ids::{Generation, LogIndex, LogPosition, ReplicaId};
use crate::partition::PartitionState;

/// A damaged replica's request for the state of another member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyQuery {
    /// The response repeats it. It changes whenever responses to earlier queries must not count.
    #[serde(with = "Since::<19>")]
    pub tag: u64,
    /// Asks the member to promise that it will wait for a snapshot.
    #[serde(with = "Since::<19>")]
    pub discard: Option<DiscardIntent>,
    /// The last entry that was truncated from the sender's log, if the sender leads.
    #[serde(with = "Since::<19>")]
    pub leader_truncated: Option<LogPosition>,
}

/// The state of a replica that is about to discard rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiscardIntent {
    pub discarder: ReplicaId,
    pub applied: LogIndex,
    pub discards: u32,
    /// The last entry that was truncated from its log.
    pub truncated: LogIndex,
}

/// A replica's response to a survey.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaState {
    pub source: Source,
    pub data: DataState,
    pub applied: LogIndex,
    /// The last entry in the log.
    pub last: LogIndex,
    /// The partition's metadata at `applied`.
    pub state: PartitionState,
    /// The tag of the query.
    #[serde(with = "Since::<19>")]
    pub tag: u64,
    /// This replica if it is about to discard rows, or else the replica that has its promise.
    #[serde(with = "Since::<19>")]
    pub discarder: Option<ReplicaId>,
}

/// What a replica knows about its data. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataState {
    /// No damage is known.
    Healthy,
    /// The readable rows are right, but the replica needs a snapshot: some rows are unreadable, or its
    /// damaged leader's log cannot reach it.
    Damaged,
    /// Even the readable rows may be wrong.
    Untrusted,
}

/// One generation of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub member: Member,
    pub generation: Generation,
}

/// A page, with the replica and the applied index at which it was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePage {
    pub source: Source,
    pub applied: LogIndex,
    pub page: Page,
}

/// The state that a rebuild produces, and where its rows come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Basis {
    pub index: LogIndex,
    /// The partition's metadata at `index`.
    pub state: PartitionState,
    /// The local replica, unless its rows are older than `index`.
    pub own: Option<Source>,
    /// The replicas that may supply the other rows, most recent first.
    pub sources: Vec<Source>,
}

/// One attempt to rebuild a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Task {
    pub partition: PartitionId,
    /// The generation to fill.
    pub generation: Generation,
    pub basis: Basis,
    /// The ranges that the previous attempt could not read anywhere.
    pub unreadable: Vec<RowRange>,
    /// Whether an operator has discarded those ranges.
    pub is_discarding: bool,
}

/// The result of a [`Task`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The generation is complete and durable.
    Rebuilt(Box<Rebuilt>),
    /// No source could supply these ranges.
    Unreadable(Vec<RowRange>),
    /// The driver failed, which says nothing about the data.
    Failed,
}

/// Describes a complete generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebuilt {
    pub index: LogIndex,
    pub state: PartitionState,
    /// The first other node that supplied rows.
    pub copied_from: Option<NodeId>,
    /// The ranges that were discarded.
    pub discarded: Vec<RowRange>,
}

/// An operator's command to discard the rows of a partition that no replica can read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discard {
    pub partition: PartitionId,
    /// The members that group 0 has evicted.
    pub evicted: Vec<NodeId>,
}

/// Decides how a damaged replica is rebuilt. Returns `None` if a healthy voter has its state or can
/// reach it, and so will send a snapshot. The replica has the committed entries up to `committed`.
#[must_use]
pub fn choose_basis(
    own: &ReplicaState,
    committed: LogIndex,
    others: &[ReplicaState],
    configuration: &Configuration,
) -> Option<Basis> {
    let healthy = || others.iter().filter(|other| other.data == DataState::Healthy);
    let can_lead =
        |other: &ReplicaState| configuration.is_staying_voter(other.source.member.replica);
    if healthy().any(|other| can_lead(other) && other.last >= own.applied) {
        return None;
    }

    // Leadership never passes to a learner or an outgoing voter, so it sends no snapshot.
    let is_ahead =
        |other: &&ReplicaState| (own.applied.next()..=committed).contains(&other.applied);
    if let Some(&ReplicaState { source, applied, state, .. }) = healthy().find(is_ahead) {
        return Some(Basis { index: applied, state, own: None, sources: vec![source] });
    }

    // Rows from before and after a discard never mix. The older replica waits for a snapshot.
    let mut sources: Vec<_> = others.iter().filter(|it| it.data != DataState::Untrusted).collect();
    if sources.iter().any(|other| other.state.discards > own.state.discards) {
        return None;
    }

    sources.retain(|it| it.applied <= own.applied && it.state.discards == own.state.discards);
    sources.sort_by_key(|other| std::cmp::Reverse(other.applied));
    let sources = sources.iter().map(|other| other.source).collect();
    Some(Basis { index: own.applied, state: own.state, own: Some(own.source), sources })
}

/// Returns whether a replica may discard rows. Every other member must then need a snapshot from it,
/// or be `evicted`, so that no replica continues with the lost rows. The replica's log starts after
/// `truncated`.
#[must_use]
pub fn may_discard(
    own: &ReplicaState,
    truncated: LogIndex,
    others: &[ReplicaState],
    configuration: &Configuration,
    evicted: &[NodeId],
) -> bool {
    let intent = DiscardIntent {
        discarder: own.source.member.replica,
        applied: own.applied,
        discards: own.state.discards,
        truncated,
    };
    let needs_snapshot =
        |other: &ReplicaState| other.last == LogIndex(0) || would_miss(other, &intent);
    let is_accounted_for = |member: &Member| {
        let state = others.iter().find(|other| other.source.member == *member);
        state.map_or(evicted.contains(&member.node), needs_snapshot)
    };

    let mut members = configuration.members.iter();
    members.all(|member| *member == own.source.member || is_accounted_for(member))
}

/// Returns whether a replica with data could only follow a discarder by a snapshot.
#[must_use]
pub fn would_miss(replica: &ReplicaState, intent: &DiscardIntent) -> bool {
    match replica.data {
        DataState::Healthy => (LogIndex(1)..intent.truncated).contains(&replica.last),
        DataState::Damaged => {
            (replica.state.discards, replica.applied) <= (intent.discards, intent.applied)
        }
        DataState::Untrusted => true,
    }
}

/// Returns whether all `others` will still need a snapshot after a restart.
#[must_use]
pub fn have_promised(own: &ReplicaState, others: &[ReplicaState]) -> bool {
    others.iter().all(|other| {
        other.discarder == Some(own.source.member.replica)
            || other.data == DataState::Untrusted
            || other.last == LogIndex(0)
    })
}
