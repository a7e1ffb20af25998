//! A node's report on itself, its disk and its replicas, for status pages, plans and metrics.
//!
//! Sizes and key counts are estimates. Plans use only the sizes that have been measured.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use placement::{Epoch, NodeId, PartitionId};
use serde::{Deserialize, Serialize};

pub use crate::clocks::{ClockStep, StepOutcome};
use crate::cluster::SurvivingReplica;
use crate::codec::Since;
use crate::group::{GroupSummary, Outpaced, Role};
use crate::health::{Sickness, Stall};
use crate::partition::Difference;
use crate::partition::{ClockOffset, Closure};
use crate::{LogIndex, LogPosition, ReplicaId, Term};

/// Appears in the reason why a node is [unreachable](NodeReport::unreachable) if a different node
/// has taken over its address.
pub const OTHER_NODE: &str = "a different node, with its own data directory";
/// Appears in that reason if the node's release does not support the cluster's feature level.
pub const RELEASE_TOO_OLD: &str = "runs a release that is too old";

/// A node's report on itself, its disk and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Free disk space, in bytes.
    pub disk_available: u64,
    /// Disk capacity, in bytes.
    pub disk_total: u64,
    /// The disk space that the node keeps free, in bytes.
    pub disk_reserve: u64,
    /// The node's partition replicas, in partition order.
    pub replicas: Vec<ReplicaReport>,
    /// The node's replica of group 0, if it has one.
    pub cluster_group: Option<RaftReport>,
    /// Whether the disk has enough free space.
    pub disk_ok: bool,
    /// Bytes of records on disk.
    pub data_bytes: u64,
    /// Bytes of Raft logs on disk.
    pub log_bytes: u64,
    /// The epoch of the node's view.
    pub epoch: Epoch,
    /// The revision of the node's view.
    pub revision: u64,
    /// The time since that view was last confirmed.
    pub view_age_ms: u64,
    /// The node's wall clock.
    pub unix_ms: u64,
    /// The version of the node's binary.
    pub version: String,
    pub alarms: Vec<AlarmReport>,
    /// The peers that the node cannot reach, each with the reason.
    pub unreachable: BTreeMap<NodeId, String>,
    /// The peers that the node reaches only through a relay, each with that relay.
    #[serde(with = "Since::<9>")]
    pub relayed: BTreeMap<NodeId, NodeId>,
    #[serde(with = "Since::<9>")]
    pub stats: NodeStats,
    /// The number of unsupported Redis commands rejected since the node started, by command name.
    #[serde(with = "Since::<11>")]
    pub redis_rejected: BTreeMap<String, u64>,
    /// The bytes that each replica would use on another disk: compressed, and without garbage.
    #[serde(with = "Since::<14>")]
    pub live_bytes: BTreeMap<PartitionId, u64>,
    #[serde(with = "Since::<16>")]
    pub sickness: Option<Sickness>,
    /// The settings that should be the same on all nodes.
    #[serde(with = "Since::<16>")]
    pub settings: BTreeMap<String, String>,
    #[serde(with = "Since::<16>")]
    pub downtimes: BTreeMap<NodeId, Downtime>,
    /// The requests per 1,000 seconds that each busy replica served, averaged over the last minute.
    /// It has only the requests that the replica served as the leader.
    #[serde(with = "Since::<16>")]
    pub minute_rates: BTreeMap<PartitionId, u64>,
    /// Like `minute_rates`, for the reads that need no leader.
    #[serde(with = "Since::<17>")]
    pub replica_reads: BTreeMap<PartitionId, ReplicaReads>,
    /// Whether the node has been counting requests for less than a minute.
    #[serde(with = "Since::<17>")]
    pub has_partial_rates: bool,
    /// The replicas whose sizes are only guesses.
    #[serde(with = "Since::<17>")]
    pub unmeasured: BTreeSet<PartitionId>,
    /// Whether the data directory is on a file system in memory.
    #[serde(with = "Since::<18>")]
    pub has_volatile_storage: bool,
}

/// Reads per 1,000 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReads {
    /// Linearizable reads that the replica served as a follower.
    pub follower: u64,
    pub stale: u64,
}

/// What the reporting node knows about a node that is down. Times are in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Downtime {
    pub since_ms: u64,
    /// When the repair delay began. Maintenance and an outage of group 0 reset it.
    pub unplanned_since_ms: Option<u64>,
}

impl NodeReport {
    /// Returns the bytes that the node can receive, if it has measured its disk.
    #[must_use]
    pub fn free_bytes(&self) -> Option<u64> {
        (self.disk_total > 0).then(|| self.disk_available.saturating_sub(self.disk_reserve))
    }

    /// Returns the report on the node's replica of a partition.
    #[must_use]
    pub fn replica(&self, partition: PartitionId) -> Option<&ReplicaReport> {
        let index = self.replicas.binary_search_by_key(&partition, |it| it.partition).ok()?;
        Some(&self.replicas[index])
    }

    /// Returns what is stalled. The state of the replicas may then be outdated.
    #[must_use]
    pub fn stall(&self) -> Option<Stall> {
        match self.sickness? {
            Sickness::Stalled(stall) => Some(stall),
            Sickness::Slow { .. }
            | Sickness::Recovering { .. }
            | Sickness::Crashing { .. }
            | Sickness::Flaky { .. } => None,
        }
    }
}

/// The core's measurements of a node's disk, links and clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStats {
    /// The typical sync latency.
    pub typical_sync: Duration,
    /// The peer with the longest round trip, and that round trip.
    pub slowest_link: Option<(NodeId, Duration)>,
    /// The last step of the wall clock, if it was within the last hour.
    pub clock_step: Option<ClockStep>,
    /// Nodes that are marked down or lost, although this node receives their heartbeats.
    pub down_but_reachable: BTreeSet<NodeId>,
    /// The number of local voters that have not caught up since the node started.
    pub catching_up: u32,
    /// The round trips to all peers, for this node's own metrics.
    #[serde(skip)]
    pub round_trips: Vec<(NodeId, Duration)>,
}

impl NodeStats {
    /// Combines the statistics of a node's shards, which must be in shard order.
    #[must_use]
    pub fn of_shards(shards: impl IntoIterator<Item = Self>) -> Self {
        let add = |node: Self, shard: Self| Self {
            catching_up: node.catching_up + shard.catching_up,
            ..node
        };
        shards.into_iter().reduce(add).unwrap_or_default()
    }
}

/// The reports of the nodes that responded in time.
pub type Reports = BTreeMap<NodeId, NodeReport>;

/// An active alarm.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmReport {
    /// A code from the table in `kvapi::alarms`.
    pub code: String,
    /// What is wrong and where. Nodes appear by ID.
    pub detail: String,
}

/// The report on one partition replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub partition: PartitionId,
    pub raft: RaftReport,
    /// The estimated number of keys.
    pub keys: u64,
    /// The estimated size of keys and values, before compression.
    pub bytes: u64,
    /// The recent rate of reads that this node served, in thousandths per second.
    pub millireads: u64,
    /// The recent rate of writes that this node accepted as the leader, in thousandths per second.
    pub milliwrites: u64,
}

/// A replica's Raft state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReport {
    pub role: RaftRole,
    /// The node of the known leader, which may be this node.
    pub leader: Option<NodeId>,
    pub term: u64,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The current generation of the replica's data.
    pub generation: u64,
    /// The nodes of the voters in the applied configuration.
    pub voters: Vec<NodeId>,
    /// The nodes of the outgoing voters; empty unless the configuration is joint.
    pub voters_outgoing: Vec<NodeId>,
    /// The first index of the log. A replica that needs earlier entries needs a snapshot.
    #[serde(with = "Since::<2>")]
    pub first: u64,
    /// The last index of the log.
    #[serde(with = "Since::<2>")]
    pub last: u64,
    /// The term of the last entry.
    #[serde(with = "Since::<2>")]
    pub last_term: u64,
    /// The replica ID.
    #[serde(with = "Since::<2>")]
    pub replica: u64,
    /// When all replicas were last compared, in unix milliseconds; 0 if never.
    #[serde(with = "Since::<3>")]
    pub compared_ms: u64,
    /// The known difference between the replicas. Only a leader reports it.
    #[serde(with = "Since::<3>")]
    pub difference: Option<Difference>,
    /// Until when the partition is read-only, in unix milliseconds; 0 if it is writable.
    #[serde(with = "Since::<5>")]
    pub read_only_until_ms: u64,
    /// Whether the replica was set aside because its log contradicts its leader's.
    #[serde(with = "Since::<8>")]
    pub is_set_aside: bool,
    /// How far the partition's time is ahead of the wall clock.
    #[serde(with = "Since::<9>")]
    pub clock_offset: ClockOffset,
    /// What the partition's moves have long been waiting for. Only a leader reports it.
    #[serde(with = "Since::<16>")]
    pub stalled_on: Option<migration::Awaited>,
    /// Until when the partition records its changes for a continuous backup, in unix milliseconds.
    #[serde(with = "Since::<17>")]
    pub recording_until_ms: Option<u64>,
    /// The transfers that the partition's writes outpace. Only a leader reports them.
    #[serde(with = "Since::<18>")]
    pub outpaced: Vec<Outpaced>,
    /// Whether the replica has stopped serving until its data is replaced. It still votes.
    #[serde(with = "Since::<18>")]
    pub is_damaged: bool,
    /// Whether the log may have lost entries. The replica votes only once it has heard from a leader,
    /// or from all other voters.
    #[serde(with = "Since::<18>")]
    pub is_log_in_doubt: bool,
    /// Describes the ranges that no running replica can read.
    #[serde(with = "Since::<18>")]
    pub unreadable: Vec<String>,
    /// Whether the replica's data may be wrong.
    #[serde(with = "Since::<19>")]
    pub needs_snapshot: bool,
    /// Whether requests for some keys are rejected, because the replicas differ.
    #[serde(with = "Since::<19>")]
    pub has_disputed_keys: bool,
    /// Why the replica rejects clients, if it does.
    #[serde(with = "Since::<19>")]
    pub closure: Option<Closure>,
}

impl RaftReport {
    /// Returns the replica's state, as a recovery needs it.
    #[must_use]
    pub fn surviving_replica(&self) -> SurvivingReplica {
        SurvivingReplica {
            replica: ReplicaId(self.replica),
            applied: LogIndex(self.applied),
            last: LogPosition { index: LogIndex(self.last), term: Term(self.last_term) },
            is_voter: self.role != RaftRole::Learner,
            is_set_aside: self.is_set_aside,
            needs_snapshot: self.needs_snapshot,
        }
    }

    /// Builds the report on a replica.
    #[must_use]
    pub fn of(summary: &GroupSummary) -> Self {
        let configuration = &summary.configuration;
        let nodes = |replicas: &[ReplicaId]| {
            replicas.iter().filter_map(|replica| configuration.node_of(*replica)).collect()
        };
        let recording_until_ms = summary.state.events.recording_until_ms();

        Self {
            role: summary.role.into(),
            leader: summary.leader,
            term: summary.term.get(),
            commit: summary.commit.get(),
            applied: summary.applied.get(),
            generation: summary.generation.get(),
            voters: nodes(&configuration.voters),
            voters_outgoing: nodes(&configuration.voters_outgoing),
            first: summary.first.get(),
            last: summary.last.get(),
            last_term: summary.last_term.get(),
            replica: summary.replica.get(),
            compared_ms: summary.compared.at_ms,
            difference: summary.difference.clone(),
            read_only_until_ms: summary.state.offset.to_wall(summary.state.read_only_until_ms),
            is_set_aside: summary.is_set_aside,
            clock_offset: summary.state.offset,
            stalled_on: summary.stalled_on,
            recording_until_ms: recording_until_ms.map(|time| summary.state.offset.to_wall(time)),
            outpaced: summary.outpaced.clone(),
            is_damaged: summary.is_damaged,
            is_log_in_doubt: summary.is_log_in_doubt,
            unreadable: summary.unreadable.clone(),
            needs_snapshot: summary.needs_snapshot.is_some(),
            has_disputed_keys: !summary.state.disputed().is_empty(),
            closure: summary.state.closure,
        }
    }
}

/// A replica's Raft role, as sent in reports. Variants are encoded by position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RaftRole {
    Leader,
    #[default]
    Follower,
    Learner,
    Candidate,
}

impl From<Role> for RaftRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Leader => Self::Leader,
            Role::Follower => Self::Follower,
            Role::Learner => Self::Learner,
            Role::Candidate => Self::Candidate,
        }
    }
}
