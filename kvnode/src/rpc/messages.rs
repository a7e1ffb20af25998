//! The requests and responses between nodes, apart from the messages of their cores.
//!
//! Both enums are encoded by position, so add new variants at the end. A node that does not know a variant rejects that
//! request as malformed and continues.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvapi::Consistency;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterState, Registration};
use kvcore::identity::Fence;
use kvcore::outline::Anchor;
use kvcore::partition::{Command, WriteOutcome};
use kvcore::report::NodeReport;
use kvcore::{ClusterId, GroupId, Level, LogIndex, Rejection, Revision, SnapshotId};
use kvredis::Reply;
use kvredis::script::ScriptId;
use kvredis::several::KeysRead;
use kvredis::transaction::{Transaction, Verdict};
use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use super::compaction::{CompactionCall, CompactionReport};
use super::events::{Confirmation, EventCursor, EventsFound, Kept};
use super::listing::{ForwardRange, KeyRange, Listed};
use super::timings::WriteTimings;
use crate::observability::hot_keys::HottestKeys;
use crate::observability::traffic::{History, StepNumber};
use crate::rate_limits::RatesByPrefix;

/// A request from one node to another. None is ever forwarded by its receiver, but for
/// [`PeerRequest::Register`], which goes to group 0's leader as [`PeerRequest::Cluster`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// A client's command; executed if the receiver leads the partition.
    Write {
        /// The key's partition, as the sender's ring has it.
        partition: PartitionId,
        /// The command.
        command: Command,
    },
    /// A client's read.
    Read {
        /// The key's partition, as the sender's ring has it.
        partition: PartitionId,
        /// The key.
        key: Bytes,
        /// How fresh the value must be.
        consistency: Consistency,
    },
    /// Who the receiver is.
    Identify,
    /// Accept this founding for ever, and found the receiver's replicas.
    AcceptFounding(Box<ClusterState>),
    /// Enter a node into the directory.
    Register(Registration),
    /// A command for group 0; executed if the receiver leads it.
    Cluster(ClusterCommand),
    /// The receiver's view, if it is newer.
    FetchView {
        /// Revision of the sender's view.
        newer_than: Revision,
    },
    /// A chunk of a snapshot that the receiver holds.
    SnapshotChunk {
        /// The snapshot's group.
        group: GroupId,
        /// The file.
        id: SnapshotId,
        /// Which piece, counted from 0.
        number: u32,
    },
    /// Give the leadership of a group away; executed if the receiver leads it.
    TransferLeadership {
        /// The group.
        group: GroupId,
        /// The node to lead it.
        to: NodeId,
    },
    /// The founding that the receiver accepted.
    FetchFounding,
    /// What the receiver tells of its disk and its replicas.
    Report,
    /// The newest feature level that the receiver supports. Who refuses it as malformed supports the first.
    SupportedLevel,
    /// Have group 0, which has lost its majority, go on from the receiver alone. Since feature level 2.
    RecoverGroup0 {
        /// Nodes that are given up for it.
        gone: BTreeSet<NodeId>,
    },
    /// Replace the receiver's data of these partitions by that of other nodes. Since feature level 3.
    ReplaceData {
        /// The partitions.
        partitions: Vec<PartitionId>,
    },
    /// List keys of these partitions, as far as the receiver leads them. Since feature level 4.
    List {
        /// The partitions.
        partitions: Vec<PartitionId>,
        /// Which keys.
        range: ForwardRange,
    },
    /// Have a partition keep its events; executed if the receiver leads it. Since feature level 4.
    KeepEvents {
        /// The partition.
        partition: PartitionId,
    },
    /// Tell what happened after these cursors, or wait until something does. Since feature level 4.
    Events {
        /// How far the sender is.
        cursors: Vec<EventCursor>,
    },
    /// Tell which keys are read and written most at the receiver. Since feature level 4.
    HotKeys,
    /// The last entry that the receiver, which leads the partition, has applied: who has it too has all that was
    /// committed when the request left. Since feature level 4.
    ReadIndex {
        /// The partition.
        partition: PartitionId,
    },
    /// Tell the sender its shares of the rate limits; answered if the receiver leads group 0. Since feature level 4.
    RateShares {
        /// What clients ask of the sender.
        asked: RatesByPrefix,
    },
    /// Tell how many requests of clients the receiver answered in the steps after this one. Since feature level 5.
    Traffic {
        /// The last step that the sender knows.
        after: StepNumber,
    },
    /// Start a compaction of the receiver's store, or report its progress. Since feature level 7.
    Compaction(CompactionCall),
    /// The sender is about to stop. Since feature level 8.
    Fenced {
        /// Why.
        fence: Fence,
        /// Its name and address; the receiver's directory may not have it.
        sender: String,
    },
    /// A client's transaction; executed if the receiver leads the partition. Since feature level 11.
    Transact {
        /// The partition of its tag, as the sender's ring has it.
        partition: PartitionId,
        /// The transaction.
        transaction: Box<Transaction>,
    },
    /// Return a script from the receiver's cache. Since feature level 11.
    FindScript(ScriptId),
    /// Empty the receiver's script cache. Since feature level 11.
    FlushScripts,
    /// Report which of these partitions have a leader that the receiver reaches. Since feature level 14.
    FindLeaders {
        /// The partitions.
        partitions: Vec<PartitionId>,
    },
    /// As [`PeerRequest::List`], in reverse or with an upper bound. Since feature level 14.
    ListRange {
        /// The partitions.
        partitions: Vec<PartitionId>,
        /// Which keys.
        range: KeyRange,
    },
    /// Read several keys from one snapshot; executed if the receiver leads the partition. Since feature level 14.
    ReadKeys {
        /// The partition of their tag, as the sender's ring has it.
        partition: PartitionId,
        /// The keys.
        read: KeysRead,
    },
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerAnswer {
    /// The command was applied.
    Written(WriteOutcome),
    /// The value that was read.
    Value {
        /// The record as it is stored; none if the key is absent.
        record: Option<Bytes>,
        /// For a stale read: milliseconds since the replica last had everything committed.
        staleness_ms: Option<u64>,
    },
    /// Who the answering node is.
    Identity(Box<Identity>),
    /// The founding is accepted, durably.
    FoundingAccepted,
    /// The command for group 0 was applied, with this outcome.
    Cluster(ClusterOutcome),
    /// The node stands in the directory; here is the cluster it belongs to now.
    Registered(Box<ClusterState>),
    /// What the answering node knows of the cluster.
    View {
        /// Its view, if newer than what was asked for.
        newer: Option<Box<ClusterState>>,
        /// Whether it leads group 0 or hears from the node that does, so that what it has is new.
        confirmed: bool,
    },
    /// A chunk of a snapshot.
    Chunk(Bytes),
    /// The request was not served.
    Refused(Rejection),
    /// The leadership moved.
    Transferred,
    /// The founding that the answering node accepted; none if it came to its cluster otherwise.
    Founding(Option<Box<ClusterState>>),
    /// The answering node's disk and replicas.
    Report(Box<NodeReport>),
    /// The number of the newest feature level that the answering node supports, which may be newer than any
    /// that is known here.
    SupportedLevel(u8),
    /// The command was applied, and took long. Since feature level 2.
    WrittenSlowly {
        /// The command's outcome.
        outcome: WriteOutcome,
        /// Where the time went.
        spent: WriteTimings,
    },
    /// What was ordered is done, or has begun. Since feature level 2.
    Done,
    /// The keys that were found, in order. Since feature level 4.
    Listed(Listed),
    /// What happened. Since feature level 4.
    Events(EventsFound),
    /// The hottest keys. Since feature level 4.
    HotKeys(HottestKeys),
    /// The last entry that was applied. Since feature level 4.
    ReadIndex(LogIndex),
    /// Shares of the rate limits; empty if they stay as they are. Since feature level 4.
    RateShares(RatesByPrefix),
    /// The requests of clients that were answered. Since feature level 5.
    Traffic(History),
    /// The last compaction that was requested. Since feature level 7.
    Compaction(CompactionReport),
    /// The partition keeps its events. Since feature level 8.
    Kept(Kept),
    /// What happened, with [`EventsFound::anchors`]. Since feature level 8.
    AnchoredEvents(EventsFound, BTreeMap<PartitionId, Anchor>),
    /// The result of a transaction. Since feature level 11.
    Transacted(Verdict),
    /// The text of a script, if it is cached. Since feature level 11.
    Script(Option<Bytes>),
    /// What happened, with [`EventsFound::anchors`] and [`EventsFound::confirmations`]. Since feature level 14.
    ConfirmedEvents(EventsFound, BTreeMap<PartitionId, Anchor>, Vec<Confirmation>),
    /// The partitions that have a reachable leader. Since feature level 14.
    Leaders(Vec<PartitionId>),
    /// One reply for each key that was read; none if the values exceed the limit of a reply. Since feature level 14.
    Replies(Option<Vec<Reply>>),
}

/// Who a node is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// What it says of itself.
    pub registration: Registration,
    /// The cluster that it accepted, for ever.
    pub cluster: Option<ClusterId>,
}

impl PeerRequest {
    /// Bytes that the request takes in memory and in a frame, roughly; used for limits only.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 64;
        OVERHEAD
            + match self {
                Self::Write { partition: _, command } => command.size(),
                Self::Read { partition: _, key, consistency: _ } => key.len(),
                Self::Transact { partition: _, transaction } => transaction.size(),
                Self::ReadKeys { partition: _, read } => read.size(),
                Self::AcceptFounding(state) => state_size(state),
                Self::Identify
                | Self::Register(_)
                | Self::Cluster(_)
                | Self::FetchView { .. }
                | Self::SnapshotChunk { .. }
                | Self::TransferLeadership { .. }
                | Self::FetchFounding
                | Self::Report
                | Self::KeepEvents { .. }
                | Self::HotKeys
                | Self::ReadIndex { .. }
                | Self::Traffic { .. }
                | Self::Compaction(_)
                | Self::Fenced { .. }
                | Self::FindScript(_)
                | Self::FlushScripts
                | Self::SupportedLevel => 512,
                Self::RecoverGroup0 { gone } => 16 * gone.len(),
                Self::ReplaceData { partitions } | Self::FindLeaders { partitions } => {
                    4 * partitions.len()
                }
                Self::List { partitions, range } => 4 * partitions.len() + range.size(),
                Self::ListRange { partitions, range } => 4 * partitions.len() + range.size(),
                Self::Events { cursors } => 28 * cursors.len(),
                Self::RateShares { asked } => rates_size(asked),
            }
    }
}

impl From<Kept> for PeerAnswer {
    fn from(kept: Kept) -> Self {
        match kept {
            Kept { after, since: version, log: None } => {
                Self::Written(WriteOutcome::EventsKept { after, version })
            }
            Kept { log: Some(_), .. } => Self::Kept(kept),
        }
    }
}

impl From<EventsFound> for PeerAnswer {
    fn from(mut found: EventsFound) -> Self {
        let anchors = std::mem::take(&mut found.anchors);
        match found.confirmations.take() {
            Some(confirmations) => Self::ConfirmedEvents(found, anchors, confirmations),
            None if anchors.is_empty() => Self::Events(found),
            None => Self::AnchoredEvents(found, anchors),
        }
    }
}

impl PeerAnswer {
    /// Why this is not the answer that was waited for: a refusal says so, and an answer to something else leaves
    /// everything open.
    #[must_use]
    pub fn into_refusal(self) -> Rejection {
        if let Self::Refused(refusal) = self { refusal } else { Rejection::OutcomeUnknown }
    }

    /// The newest feature level that both nodes support, from the answer to [`PeerRequest::SupportedLevel`]. A
    /// program that does not know the question supports the first.
    #[must_use]
    pub fn supported_level(&self) -> Level {
        match self {
            Self::SupportedLevel(newest) => Level::try_from(*newest).unwrap_or(Level::NEWEST),
            _ => Level::INITIAL,
        }
    }

    /// Bytes that the answer takes in memory and in a frame, roughly; used for limits only.
    #[must_use]
    pub fn size(&self) -> usize {
        const OVERHEAD: usize = 64;
        OVERHEAD
            + match self {
                Self::Value { record, staleness_ms: _ } => record.as_ref().map_or(0, Bytes::len),
                Self::Chunk(bytes) => bytes.len(),
                Self::Transacted(verdict) => verdict.size(),
                Self::Replies(replies) => {
                    replies.iter().flatten().map(|reply| 16 + reply.value_bytes()).sum()
                }
                Self::Script(text) => text.as_ref().map_or(0, Bytes::len),
                Self::Registered(state)
                | Self::View { newer: Some(state), .. }
                | Self::Founding(Some(state)) => state_size(state),
                Self::Listed(listed) => {
                    let record = |(key, record): &(Bytes, Bytes)| 16 + key.len() + record.len();
                    24 * listed.elsewhere.len() + listed.records.iter().map(record).sum::<usize>()
                }
                Self::Events(found) => found.size(),
                Self::AnchoredEvents(found, anchors) => found.size() + 28 * anchors.len(),
                Self::ConfirmedEvents(found, anchors, confirmations) => {
                    found.size() + 28 * anchors.len() + 8 * confirmations.len()
                }
                Self::Leaders(partitions) => 4 * partitions.len(),
                Self::Kept(kept) => kept.log.as_ref().map_or(0, |it| size_of_val(&it.tenures[..])),
                Self::HotKeys(keys) => keys.size(),
                Self::RateShares(shares) => rates_size(shares),
                Self::Traffic(history) => history.size(),
                Self::Report(report) => 1024 + 192 * report.replicas.len(),
                Self::Written(_)
                | Self::WrittenSlowly { .. }
                | Self::Identity(_)
                | Self::FoundingAccepted
                | Self::Cluster(_)
                | Self::View { newer: None, .. }
                | Self::Refused(_)
                | Self::Transferred
                | Self::Done
                | Self::ReadIndex(_)
                | Self::Compaction(_)
                | Self::Founding(None)
                | Self::SupportedLevel(_) => 128,
            }
    }
}

fn rates_size(rates: &RatesByPrefix) -> usize {
    rates.keys().map(|prefix| 24 + prefix.len()).sum()
}

/// Bytes of a cluster state on the wire, roughly.
pub(crate) fn state_size(state: &ClusterState) -> usize {
    let members: usize = state.replicas.iter().map(|replicas| 8 + 24 * replicas.len()).sum();
    members + 48 * state.history.len() + 512 * state.nodes.len() + 16 * state.ring.tokens().len()
}
