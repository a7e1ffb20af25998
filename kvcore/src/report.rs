//! What a node tells others of itself, its disk and its replicas: for status pages, plans and metrics.
//!
//! Sizes and numbers of keys are estimates. They decide only whether a plan fits on a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use placement::{Epoch, NodeId, PartitionId};
use serde::{Deserialize, Serialize};

pub use crate::clocks::{ClockStep, StepOutcome};
use crate::cluster::Remnant;
use crate::codec::Since;
use crate::event::Alarm;
use crate::group::{Difference, GroupSummary, Role};
use crate::partition::ClockOffset;
use crate::{Level, LogIndex, LogPosition, ReplicaId, Term};

/// Part of the reason why a node is [unreachable](NodeReport::unreachable) if another has taken its address.
pub const OTHER_NODE: &str = "a different node, with its own data directory";

/// What a node says of itself, its disk and its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// Bytes that are free on its disk.
    pub disk_available: u64,
    /// Bytes of its whole disk.
    pub disk_total: u64,
    /// Bytes that it keeps free.
    pub disk_reserve: u64,
    /// Its replicas of partitions, by number.
    pub replicas: Vec<ReplicaReport>,
    /// Its replica of the group that replicates the cluster state, if it has one.
    pub cluster_group: Option<RaftReport>,
    /// Whether its disk has room.
    pub disk_ok: bool,
    /// Bytes of records on its disk.
    pub data_bytes: u64,
    /// Bytes of Raft logs on its disk.
    pub log_bytes: u64,
    /// Epoch of its ring.
    pub epoch: Epoch,
    /// Revision of its view of the cluster.
    pub revision: u64,
    /// Milliseconds since that view was last confirmed.
    pub view_age_ms: u64,
    /// Its wall clock, in unix milliseconds.
    pub unix_ms: u64,
    /// Version of its program.
    pub version: String,
    /// What an operator should know.
    pub alarms: Vec<AlarmReport>,
    /// The nodes that it cannot reach, and why.
    pub unreachable: BTreeMap<NodeId, String>,
    /// The nodes that it reaches only through another node, each with that relay.
    #[serde(with = "Since::<9>")]
    pub relayed: BTreeMap<NodeId, NodeId>,
    /// What its core has measured.
    #[serde(with = "Since::<9>")]
    pub vitals: Vitals,
    /// The unsupported Redis commands that it has rejected since its start, counted by name.
    #[serde(with = "Since::<11>")]
    pub redis_rejected: BTreeMap<String, u64>,
    /// The bytes that each replica would take on another disk: compressed, and without garbage.
    #[serde(with = "Since::<14>")]
    pub live_bytes: BTreeMap<PartitionId, u64>,
}

/// What a node has measured of its disk, its links and its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// How long a sync typically takes.
    pub sync: Duration,
    /// The peer with the longest round trip, and that time.
    pub slowest_link: Option<(NodeId, Duration)>,
    /// The last step of its wall clock, if that was within an hour.
    pub clock_step: Option<ClockStep>,
    /// Nodes that count as down, although their heartbeats arrive here.
    pub heard: BTreeSet<NodeId>,
    /// How many of its voters have not caught up since it started.
    pub catching_up: u32,
}

impl Vitals {
    /// Those of a node, from those of its shards in their order.
    #[must_use]
    pub fn of_shards(shards: impl IntoIterator<Item = Self>) -> Self {
        let add = |node: Self, shard: Self| Self {
            catching_up: node.catching_up + shard.catching_up,
            ..node
        };
        shards.into_iter().reduce(add).unwrap_or_default()
    }
}

/// What the nodes report that answered in time.
pub type Reports = BTreeMap<NodeId, NodeReport>;

/// Something an operator should know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmReport {
    /// What it is, as a word that stays the same in every release: one of [`ALARM_CODES`].
    pub code: String,
    /// What is wrong and where, with nodes by their identities.
    pub detail: String,
}

/// The codes of all alarms that nodes report.
pub const ALARM_CODES: [&str; 15] = [
    "forked-epoch",
    "bad-view",
    "unreadable-data",
    "replicas-differ",
    "disk-full",
    "not-repaired",
    "registration-refused",
    "certificate-expiring",
    "credentials-unusable",
    "tls-optional",
    "history-differs",
    "duplicate-node",
    "node-renamed",
    "recovery-ignored",
    "data-left-out",
];

/// One replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The partition.
    pub partition: PartitionId,
    /// What it is in its group.
    pub raft: RaftReport,
    /// Number of keys, estimated.
    pub keys: u64,
    /// Bytes of keys and values before compression, estimated.
    pub bytes: u64,
    /// Thousandths of reads per second that this node served, lately.
    pub millireads: u64,
    /// Thousandths of writes per second that this node took as the leader, lately.
    pub milliwrites: u64,
}

/// What a replica is in its Raft group, and what it knows of that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReport {
    /// What it is.
    pub part: Part,
    /// The leader that it knows; itself if it leads.
    pub leader: Option<NodeId>,
    /// Its term.
    pub term: u64,
    /// The last index that it knows to be committed.
    pub commit: u64,
    /// The last index that it has applied.
    pub applied: u64,
    /// The installation of its data.
    pub generation: u64,
    /// Where the voters are, by the configuration that it has applied.
    pub voters: Vec<NodeId>,
    /// While the voters change, where those of before are; else empty.
    pub voters_outgoing: Vec<NodeId>,
    /// The first index of its log: whoever has less needs a copy. 0 below feature level 2.
    #[serde(with = "Since::<2>")]
    pub first: u64,
    /// The last index of its log. 0 below feature level 2.
    #[serde(with = "Since::<2>")]
    pub last: u64,
    /// The term of its last entry. 0 below feature level 2.
    #[serde(with = "Since::<2>")]
    pub last_term: u64,
    /// Its id. 0 below feature level 2.
    #[serde(with = "Since::<2>")]
    pub replica: u64,
    /// When all copies were last compared, in unix milliseconds; 0 if they never were, or below feature level 3.
    #[serde(with = "Since::<3>")]
    pub compared_ms: u64,
    /// How they differ, if it leads and knows.
    #[serde(with = "Since::<3>")]
    pub difference: Option<Difference>,
    /// Until when clients cannot write, in unix milliseconds; 0 if they can.
    #[serde(with = "Since::<5>")]
    pub read_only_until_ms: u64,
    /// Whether it was set aside, because its log contradicts its leader's.
    #[serde(with = "Since::<8>")]
    pub is_set_aside: bool,
    /// How far the partition's time is ahead of the wall clock.
    #[serde(with = "Since::<9>")]
    pub clock_offset: ClockOffset,
}

impl RaftReport {
    /// What a recovery needs to know of the replica.
    #[must_use]
    pub fn remnant(&self) -> Remnant {
        Remnant {
            replica: ReplicaId(self.replica),
            applied: LogIndex(self.applied),
            last: LogPosition { index: LogIndex(self.last), term: Term(self.last_term) },
            is_voter: self.part != Part::Learner,
            is_set_aside: self.is_set_aside,
        }
    }

    /// What nodes at this feature level tell of a replica.
    #[must_use]
    pub fn of(summary: &GroupSummary, level: Level) -> Self {
        let configuration = &summary.configuration;
        let nodes = |replicas: &[ReplicaId]| {
            replicas.iter().filter_map(|replica| configuration.node_of(*replica)).collect()
        };
        let known = |value: u64| if level >= Level::DETAILED_REPORTS { value } else { 0 };
        Self {
            part: summary.role.into(),
            leader: summary.leader,
            term: summary.term.get(),
            commit: summary.commit.get(),
            applied: summary.applied.get(),
            generation: summary.generation.get(),
            voters: nodes(&configuration.voters),
            voters_outgoing: nodes(&configuration.voters_outgoing),
            first: known(summary.first.get()),
            last: known(summary.last.get()),
            last_term: known(summary.last_term.get()),
            replica: known(summary.replica.get()),
            compared_ms: summary.compared.at_ms,
            difference: summary.difference.clone().filter(|_| level >= Level::SCRUBS),
            read_only_until_ms: summary.state.offset.to_wall(summary.state.read_only_until_ms),
            is_set_aside: summary.is_set_aside,
            clock_offset: summary.state.offset,
        }
    }
}

/// What a replica is in its group. Stored on the wire by position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// It leads.
    Leader,
    /// It follows and votes.
    #[default]
    Follower,
    /// It follows without a vote.
    Learner,
    /// It tries to become leader.
    Candidate,
}

impl From<Role> for Part {
    fn from(role: Role) -> Self {
        match role {
            Role::Leader => Self::Leader,
            Role::Follower => Self::Follower,
            Role::Learner => Self::Learner,
            Role::Candidate => Self::Candidate,
        }
    }
}

impl From<&Alarm> for AlarmReport {
    fn from(alarm: &Alarm) -> Self {
        let code = match alarm {
            Alarm::ForkedEpoch { epoch: _ } => "forked-epoch",
            Alarm::BadView { reason: _ } => "bad-view",
            Alarm::UnreadableData { .. } => "unreadable-data",
            Alarm::ReplicasDiffer { .. } => "replicas-differ",
        };
        Self { code: code.to_owned(), detail: alarm.to_string() }
    }
}
