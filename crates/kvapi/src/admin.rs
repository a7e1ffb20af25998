//! Request and response bodies of `/v1/admin/...`: node information, cluster status and
//! administrative commands.

use std::collections::BTreeMap;

use placement::{Epoch, NodeId, NodeName, NodeState, PartitionId, TokenPolicy, Zone};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::kv::Health;
use crate::plans::PlanSummary;
use crate::schemas::Name;
use crate::upkeep::{TimingStatus, UpgradeStatus};

/// Path of [`NodeInfo`].
pub const NODE_PATH: &str = "/v1/admin/node";
/// Path of [`InitRequest`].
pub const INIT_PATH: &str = "/v1/admin/init";
/// Path of [`ClusterStatus`].
pub const STATUS_PATH: &str = "/v1/admin/status";
/// Path of [`TransferRequest`].
pub const TRANSFER_PATH: &str = "/v1/admin/transfer";
/// Path of [`RingHistory`].
pub const RING_HISTORY_PATH: &str = "/v1/admin/ring";
/// Path of [`PartitionStatsList`].
pub const PARTITIONS_PATH: &str = "/v1/admin/partitions";

/// Path of [`Usage`].
pub const USAGE_PATH: &str = "/v1/admin/usage";

/// The response to `GET /v1/admin/usage`: how much the cluster stores. Each partition is counted
/// once, and the numbers are estimates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Usage {
    /// Number of keys.
    pub keys: u64,
    /// Bytes of keys and values, before compression and replication.
    pub bytes: u64,
    /// Number of partitions that are not counted, because none of their replicas responded.
    pub partitions_missing: u32,
}

/// A node's progress towards serving requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NodeStage {
    /// The node is not part of a cluster yet.
    Uninitialised,
    /// The node has found a cluster and is registering with it.
    Registering,
    /// Registered, without tokens and data.
    Spare,
    /// The node owns partitions.
    Member,
    /// Registered under the name of a member that is down, to replace it.
    Replacement,
}

/// A condition that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Alarm {
    /// Stable alarm code.
    pub code: String,
    /// What is wrong and where.
    pub detail: String,
}

/// The response to `GET /v1/admin/node`: information about the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeInfo {
    /// ID of the node's cluster, which never changes. Absent before bootstrap or registration.
    pub cluster_id: Option<String>,
    /// Node ID, generated when the data directory is created.
    #[schema(value_type = String, format = "uuid")]
    pub id: NodeId,
    /// Name, unique among members.
    #[schema(value_type = String)]
    pub name: NodeName,
    /// Failure domain.
    #[schema(value_type = String)]
    pub zone: Zone,
    /// Share of the data relative to other nodes.
    pub weight: u32,
    /// Advertised `host:port` of the HTTP API.
    pub client_address: String,
    /// Advertised `host:port` for traffic between nodes.
    pub peer_address: String,
    /// The node's progress towards serving requests.
    pub stage: NodeStage,
    /// Epoch of the node's ring; 0 before bootstrap.
    #[schema(value_type = u64)]
    pub epoch: Epoch,
    /// Revision of the node's view of the cluster state.
    pub view_revision: u64,
    /// Milliseconds since that view was last confirmed.
    pub view_age_ms: u64,
    /// Number of partition replicas held.
    pub partitions: u32,
    /// Number of partitions that the node leads.
    pub leaders: u32,
    /// Number of its voting replicas that know no leader, or have not caught up since the node
    /// started.
    #[serde(default)]
    pub replicas_not_ready: u32,
    /// The node's replicas, if they were requested or there are only a few.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<Vec<ReplicaInfo>>,
    /// Bytes of Raft logs on disk.
    pub log_bytes: u64,
    /// Estimated bytes that the node's replicas take on disk, including unflushed writes.
    pub data_bytes: u64,
    /// Whether the last disk probe completed in time.
    pub disk_ok: bool,
    /// Free disk space in bytes; 0 if unknown.
    #[serde(default)]
    pub disk_available: u64,
    /// Disk size in bytes.
    #[serde(default)]
    pub disk_total: u64,
    /// Version of the `kvnode` binary.
    pub version: String,
    /// The node's wall clock, in Unix milliseconds.
    #[serde(default)]
    pub unix_ms: u64,
    /// The node's active alarms.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
}

/// The replica's role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaRole {
    /// The Raft leader.
    Leader,
    /// A voter that follows the leader.
    Follower,
    /// A voter that is campaigning for leadership.
    Candidate,
    /// A non-voting replica.
    Learner,
}

/// A replica on the responding node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaInfo {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// The replica's role in its Raft group.
    pub role: ReplicaRole,
    /// The leader, if the replica knows it.
    #[schema(value_type = Option<String>)]
    pub leader: Option<NodeName>,
    /// Raft term.
    pub term: u64,
    /// Last index committed.
    pub commit_index: u64,
    /// Last index applied.
    pub applied_index: u64,
    /// Generation number, which identifies this installation of the replica's data on the node.
    pub generation: u64,
}

/// The body of `POST /v1/admin/init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InitRequest {
    /// Peer addresses of the initial nodes, including the node that receives the request.
    #[serde(deserialize_with = "crate::bounded::list")]
    #[schema(min_items = 1, max_items = 1024)]
    pub founders: Vec<String>,
    /// Number of partitions, a power of two. It cannot be changed later.
    #[serde(default = "InitRequest::partitions_default")]
    #[schema(minimum = 1, maximum = 65536)]
    pub partitions: u32,
    /// Number of replicas per partition.
    #[serde(default = "InitRequest::replication_factor_default")]
    #[schema(minimum = 1, maximum = 7)]
    pub replication_factor: u8,
    /// Tokens per node of weight 1 under the `random` policy.
    #[serde(default = "InitRequest::vnodes_per_node_default")]
    pub vnodes_per_node: u32,
    /// How tokens are assigned to nodes.
    #[serde(default)]
    #[schema(value_type = String, pattern = "^(balanced|random)$")]
    pub policy: TokenPolicy,
    /// The election timeout in milliseconds; 800 if omitted. It can be changed later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 800, maximum = 20_000)]
    pub election_timeout_ms: Option<u64>,
}

impl InitRequest {
    /// Creates a bootstrap request with default settings.
    pub fn new(founders: Vec<String>) -> Self {
        Self {
            founders,
            partitions: Self::partitions_default(),
            replication_factor: Self::replication_factor_default(),
            vnodes_per_node: Self::vnodes_per_node_default(),
            policy: TokenPolicy::default(),
            election_timeout_ms: None,
        }
    }

    fn partitions_default() -> u32 {
        256
    }

    fn replication_factor_default() -> u8 {
        3
    }

    fn vnodes_per_node_default() -> u32 {
        128
    }
}

/// The response to `POST /v1/admin/init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InitAnswer {
    /// ID of the new cluster.
    pub cluster_id: String,
    /// Epoch of the first ring.
    #[schema(value_type = u64)]
    pub epoch: Epoch,
    /// Names of the initial nodes.
    #[schema(value_type = Vec<String>)]
    pub nodes: Vec<NodeName>,
    /// The redundancy of the first ring.
    #[serde(default)]
    pub redundancy: RedundancyStatus,
}

/// The response to `GET /v1/admin/status`: the responding node's view of the cluster, and a report
/// from every node that responded in time. `replicas=true` also lists each node's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// Cluster ID.
    pub cluster_id: String,
    /// Epoch of the published ring.
    #[schema(value_type = u64)]
    pub epoch: Epoch,
    /// Revision of the cluster state.
    pub revision: u64,
    /// Milliseconds since the membership service last confirmed the view.
    pub view_age_ms: u64,
    /// Number of partitions.
    pub partitions: u32,
    /// Target number of replicas per partition.
    pub replication_factor: u8,
    /// The membership service, which replicates the cluster state.
    pub group0: GroupZeroStatus,
    /// All nodes, ordered by name.
    pub nodes: Vec<NodeStatus>,
    /// Descriptions of the changes that are staged but not applied.
    #[serde(default)]
    pub staged: Vec<String>,
    /// The newest plan that has not ended, if there is one.
    #[serde(default)]
    pub plan: Option<PlanSummary>,
    /// Current availability, and the effect of losing one more node or zone.
    #[serde(default)]
    pub availability: AvailabilityStatus,
    /// The redundancy of the published ring when all its nodes are up.
    pub redundancy: RedundancyStatus,
    /// The current feature level.
    #[serde(default)]
    pub feature_level: u8,
    /// The unfinished upgrade, if the responding node supports a newer feature level.
    #[serde(default)]
    pub upgrade: Option<UpgradeStatus>,
    /// When read-only mode ends, in Unix milliseconds, if an operator has enabled it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_only_until_ms: Option<u64>,
    /// Nodes in maintenance. They lead a partition only if no other node can.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub maintenance: Vec<NodeName>,
    /// The active alarms of all nodes, without duplicates.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// Slow disks, slow links and clock changes.
    #[serde(default)]
    pub timing: TimingStatus,
    /// The Redis commands that the nodes have rejected as unsupported since they started, counted
    /// by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub redis_rejected: BTreeMap<String, u64>,
    /// The suggested next step, if any.
    #[serde(default)]
    pub hint: Option<String>,
}

/// The state of the membership service, as seen by the responding node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GroupZeroStatus {
    /// The leader, if known.
    #[schema(value_type = Option<String>)]
    pub leader: Option<NodeName>,
    /// Raft term.
    pub term: u64,
    /// The voting nodes.
    #[schema(value_type = Vec<String>)]
    pub voters: Vec<NodeName>,
}

/// One node as the cluster sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    /// Node ID, generated when the data directory is created.
    #[schema(value_type = String, format = "uuid")]
    pub id: NodeId,
    /// Name, unique among members.
    #[schema(value_type = String)]
    pub name: NodeName,
    /// Failure domain.
    #[schema(value_type = String)]
    pub zone: Zone,
    /// Share of the data relative to other nodes.
    pub weight: u32,
    /// `host:port` of the HTTP API.
    pub client_address: String,
    /// `host:port` for traffic between nodes.
    pub peer_address: String,
    /// Health as seen by the leader of the membership service.
    pub health: Health,
    /// The node's progress towards serving requests.
    pub stage: NodeStage,
    /// The node's membership state, derived from the ring and the current moves.
    #[schema(value_type = String)]
    pub state: NodeState,
    /// Number of partitions for which the ring makes this node the primary.
    pub primaries: u32,
    /// Number of replicas that the ring assigns to this node.
    pub replicas: u32,
    /// The node's own report; absent if it did not respond in time.
    #[serde(default)]
    pub info: Option<NodeInfo>,
}

/// Availability, computed from the replicas on the nodes that responded in time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AvailabilityStatus {
    /// What is unavailable now, in one sentence.
    pub now: String,
    /// What the loss of one more node or zone would stop, in one sentence.
    pub at_risk: String,
    /// Whether all partitions and the membership service are available.
    pub is_full: bool,
    /// Number of partitions without a leader. They serve only stale reads.
    pub partitions_without_leader: u32,
    /// Number of leaderless partitions that have a majority. They elect a leader within seconds.
    pub partitions_electing: u32,
    /// The leaderless partitions that have no majority.
    #[serde(default)]
    #[schema(value_type = Vec<u32>)]
    pub without_majority: Vec<PartitionId>,
    /// Number of partitions that serve reads but reject new values because too many of their nodes
    /// have full disks.
    #[serde(default)]
    pub partitions_read_only: u32,
    /// Number of partitions with fewer live, up-to-date replicas than the replication factor.
    pub partitions_under_replicated: u32,
    /// Whether a majority of the membership service's voters is up.
    pub can_change_membership: bool,
    /// Nodes that did not respond in time, sorted by zone and name.
    #[schema(value_type = Vec<String>)]
    pub nodes_down: Vec<NodeName>,
    /// For each lagging node, the number of partitions in which it has yet to catch up.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, u32>)]
    pub nodes_behind: BTreeMap<NodeName, u32>,
    /// For each node, the number of partitions that its loss would stop. Zero counts are omitted.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub stopped_by_node: BTreeMap<NodeName, u32>,
    /// For each zone, the number of partitions that its loss would stop. Zero counts are omitted.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub stopped_by_zone: BTreeMap<Zone, u32>,
}

/// The redundancy of the published ring when all its nodes are up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RedundancyStatus {
    /// The smallest number of zones that any partition spans.
    pub zones_achieved_min: u32,
    /// The largest number of zones that a partition could span with these nodes.
    pub zones_possible: u32,
    /// Partitions with fewer owners than the replication factor.
    pub under_replicated_partitions: u32,
    /// A one-sentence summary.
    pub detail: String,
}

/// The body of `POST /v1/admin/transfer`, which transfers a partition's leadership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransferRequest {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// Name of the node that should lead.
    #[schema(value_type = Name)]
    pub to: NodeName,
}

/// The response to `POST /v1/admin/transfer`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TransferAnswer {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// The new leader.
    #[schema(value_type = String)]
    pub leader: NodeName,
}

/// The response to `GET /v1/admin/ring`: the published epochs, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RingHistory {
    /// One entry per epoch.
    pub entries: Vec<RingHistoryEntry>,
}

/// One published ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RingHistoryEntry {
    /// The epoch.
    #[schema(value_type = u64)]
    pub epoch: Epoch,
    /// Checksum of the ring snapshot, in hexadecimal.
    pub checksum: String,
    /// When the ring was published, in Unix milliseconds.
    pub activated_at: u64,
    /// The plan that published the ring, if it is still recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<u64>,
    /// `founding` (bootstrap), `changes`, `rollback of plan N`, or `unknown` if the plan is no
    /// longer recorded.
    #[serde(default)]
    pub kind: String,
    /// Descriptions of the plan's changes.
    #[serde(default)]
    pub changes: Vec<String>,
    /// Whether the ring is still available from `GET /v1/ring?epoch=E`.
    #[serde(default)]
    pub kept: bool,
}

/// The part of [`PartitionReport`] that is needed to compute totals: the partitions that the
/// responding node leads. Across all nodes each partition appears once, unless its leader is
/// changing.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PartitionStatsList {
    /// One entry per partition that the node leads, sorted by partition.
    pub partitions: Vec<PartitionStats>,
}

/// The size and load of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PartitionStats {
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// Estimated number of keys.
    pub keys: u64,
    /// Estimated bytes of keys and values.
    pub bytes: u64,
    /// Recent reads per second.
    pub reads_per_second: f64,
    /// Recent writes per second.
    pub writes_per_second: f64,
}

/// The response to `GET /v1/admin/partitions`: the partitions that the responding node leads.
/// `replicas=true` includes all its replicas, and `cluster=true` includes all nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PartitionReport {
    /// One entry per replica, sorted by partition, with the leader first.
    pub partitions: Vec<ReplicaStats>,
    /// Nodes that did not respond in time.
    #[schema(value_type = Vec<String>)]
    pub missing: Vec<NodeName>,
}

/// The size and load of a replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaStats {
    /// The statistics. Keys and bytes are estimates. Reads count those served by this node, and
    /// writes those it accepted as leader.
    #[serde(flatten)]
    pub stats: PartitionStats,
    /// The node that holds the replica.
    #[schema(value_type = String)]
    pub node: NodeName,
    /// The replica's role in its Raft group.
    pub role: ReplicaRole,
}
