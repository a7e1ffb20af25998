//! Plans and moves: the bodies of `/v1/admin/plan` and `/v1/admin/migrations`.

use std::collections::BTreeMap;

use placement::{Epoch, NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

mod stage;

pub use stage::{MoveStage, PlanPhase};

/// Path of [`DraftAnswer`].
pub const PLAN_PATH: &str = "/v1/admin/plan";
/// Path of [`StageRequest`].
pub const PLAN_STAGE_PATH: &str = "/v1/admin/plan/stage";
/// Path of [`ClearRequest`].
pub const PLAN_CLEAR_PATH: &str = "/v1/admin/plan/clear";
/// Path of [`ApplyRequest`].
pub const PLAN_APPLY_PATH: &str = "/v1/admin/plan/apply";
/// Path of [`RemoveNodeRequest`].
pub const REMOVE_NODE_PATH: &str = "/v1/admin/node/remove";
/// Path of [`Migrations`].
pub const MIGRATIONS_PATH: &str = "/v1/admin/migrations";
/// Path of [`WhyAnswer`].
pub const WHY_PATH: &str = "/v1/admin/migrations/why";
/// Path of [`PlanActionRequest`].
pub const ORDER_PATH: &str = "/v1/admin/migrations/order";
/// Path of [`ClusterSettings`] and [`SettingsRequest`].
pub const SETTINGS_PATH: &str = "/v1/admin/settings";

/// A change of membership, with nodes by their names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "change", rename_all = "snake_case", deny_unknown_fields)]
pub enum ChangeRequest {
    /// A spare becomes a member.
    Join {
        /// The spare.
        #[schema(value_type = Name)]
        node: NodeName,
    },
    /// A live member leaves.
    Drain {
        /// The member.
        #[schema(value_type = Name)]
        node: NodeName,
    },
    /// A dead member is removed; the copies that it held are made anew from the others. A node outside the
    /// ring needs no plan: see [`RemoveNodeRequest`].
    Remove {
        /// The member.
        #[schema(value_type = Name)]
        node: NodeName,
    },
    /// A spare takes exactly what a member has. With one name twice the member is given up as lost,
    /// and the new node takes its place that has registered under its name.
    Replace {
        /// The member.
        #[schema(value_type = Name)]
        old: NodeName,
        /// The spare.
        #[schema(value_type = Name)]
        new: NodeName,
    },
    /// A member's share becomes another.
    Reweight {
        /// The member.
        #[schema(value_type = Name)]
        node: NodeName,
        /// Its weight from now on.
        #[schema(minimum = 1)]
        weight: u32,
    },
}

/// The body of `POST /v1/admin/plan/stage`: the changes are checked together, with what is staged
/// already, before any of them is staged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StageRequest {
    /// The changes.
    #[schema(min_items = 1)]
    pub changes: Vec<ChangeRequest>,
}

/// The body of `POST /v1/admin/plan/clear`: forgets all that is staged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearRequest {}

/// The body of `POST /v1/admin/node/remove`: removes a node outside the ring, at once and for good. Its
/// identity cannot join again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveNodeRequest {
    /// The node, which must be down.
    #[schema(value_type = Name)]
    pub node: NodeName,
}

/// The answer of `GET /v1/admin/plan`: what is staged, and what it leads to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct DraftAnswer {
    /// The staged changes, in words.
    pub changes: Vec<String>,
    /// The plan that they make.
    pub preview: Option<PlanPreview>,
    /// Why they make none.
    pub refusal: Option<Remark>,
}

/// A rule or warning, with its stable name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Remark {
    /// Stable name.
    pub code: String,
    /// What it means here.
    pub detail: String,
}

/// What a plan would do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PlanPreview {
    /// The epoch that it starts from.
    #[schema(value_type = u64)]
    pub base_epoch: Epoch,
    /// Names base, changes and target together.
    pub digest: String,
    /// Copies that are made.
    pub copies_moved: u64,
    /// The fewest copies that any way to the new loads makes.
    pub copies_moved_min: u64,
    /// Partitions whose primary changes.
    pub primaries_moved: u64,
    /// The fewest such changes.
    pub primaries_moved_min: u64,
    /// Bytes of all copies that are made, estimated.
    pub bytes_moved: u64,
    /// Nodes that did not tell how much they hold, so that the bytes are too few, or whether it fits.
    pub silent: Vec<String>,
    /// Seconds until the new ring is in use, estimated: copies at the throttle in force, verification and
    /// publication. None if the throttle is 0.
    pub seconds_at_throttle: Option<u64>,
    /// Copies by source and target.
    pub flows: Vec<Flow>,
    /// What each node gains and loses.
    pub nodes: Vec<NodeChange>,
    /// Before.
    pub before: Achieved,
    /// After.
    pub after: Achieved,
    /// What deserves attention.
    pub warnings: Vec<Remark>,
    /// What may fail while the plan runs, and what that does.
    pub risks: Vec<String>,
    /// The plan in force that can be rolled back until this one is applied, and not afterwards.
    #[serde(default)]
    pub ends_rollback_of: Option<u64>,
    /// The unpublished plan that applying this one cancels.
    #[serde(default)]
    pub cancels: Option<u64>,
}

/// Copies from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Flow {
    /// Who is expected to be read from.
    pub source: String,
    /// Who receives.
    pub target: String,
    /// How many copies.
    pub copies: u32,
    /// Their bytes, estimated.
    pub bytes: u64,
}

/// What a plan does to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeChange {
    /// The node.
    pub node: String,
    /// Its zone.
    pub zone: String,
    /// Copies now.
    pub copies_before: u32,
    /// Copies afterwards.
    pub copies_after: u32,
    /// Primaries now.
    pub primaries_before: u32,
    /// Primaries afterwards.
    pub primaries_after: u32,
    /// Bytes now, estimated.
    pub bytes_before: u64,
    /// Bytes afterwards, estimated.
    pub bytes_after: u64,
    /// Bytes that it receives, estimated. Until the grace ends it holds them beside all that it has.
    pub bytes_gained: u64,
    /// Its disk, if it told.
    pub disk: Option<DiskRoom>,
}

/// Room on a node's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskRoom {
    /// Bytes that are free now.
    pub available: u64,
    /// Bytes that are free when the copies are made.
    pub available_after: u64,
    /// Bytes that the node keeps free.
    pub reserve: u64,
    /// Bytes of the whole disk.
    pub total: u64,
}

/// How even and how safe a ring is.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Achieved {
    /// Copies per weight of the busiest node over the mean.
    pub copies_max_over_mean: f64,
    /// Primaries per weight of the busiest node over the mean.
    pub primaries_max_over_mean: f64,
    /// Copies per partition.
    pub copies: u32,
    /// Fewest zones that any partition lies in.
    pub zones_covered_min: u32,
    /// Whether every partition goes on when any one node is lost.
    pub survives_node_loss: bool,
    /// Whether every partition goes on when any one zone is lost.
    pub survives_zone_loss: bool,
}

/// The body of `POST /v1/admin/plan/apply`: compare and set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The epoch that must be in force.
    #[schema(value_type = u64)]
    pub base_epoch: Epoch,
    /// The digest that the draft must have.
    pub digest: String,
}

/// The answer of an order that made a plan, or changed one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanAnswer {
    /// The plan.
    pub plan: u64,
}

/// The answer of an order that makes no plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Done {}

/// What can be done to a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PlanAction {
    /// Stop where it is.
    Pause,
    /// Go on.
    Resume,
    /// Give it up before its ring is published.
    Cancel,
    /// Go back to the ring before it, with every write made since.
    Rollback,
    /// End the grace: old copies go. Until the next release `finish` means the same.
    #[serde(alias = "finish")]
    EndGrace,
}

/// The body of `POST /v1/admin/migrations/order`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanActionRequest {
    /// What to do.
    pub order: PlanAction,
    /// The plan; the last one unless given.
    #[serde(default)]
    pub plan: Option<u64>,
}

/// The answer of `GET /v1/admin/migrations`: the plans on record, the newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Migrations {
    /// The plans.
    pub plans: Vec<PlanRecord>,
}

/// A plan as it is recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanRecord {
    /// Its id.
    pub id: u64,
    /// `changes`, or `rollback of plan N`.
    pub kind: String,
    /// How far it is.
    pub phase: PlanPhase,
    /// Why it was aborted.
    pub reason: Option<String>,
    /// Its changes, in words.
    pub changes: Vec<String>,
    /// The epoch that it started from.
    #[schema(value_type = u64)]
    pub base_epoch: Epoch,
    /// The epoch that it published.
    #[schema(value_type = Option<u64>)]
    pub epoch: Option<Epoch>,
    /// When it was applied, in unix milliseconds.
    pub applied_at: u64,
    /// When it was published, in unix milliseconds.
    pub published_at: Option<u64>,
    /// When it was finished or aborted, in unix milliseconds.
    pub ended_at: Option<u64>,
    /// Whether it is paused.
    pub paused: bool,
    /// Whether its copies are paused by a copy rate of 0.
    #[serde(default)]
    pub copies_paused: bool,
    /// When its grace ends, in unix milliseconds.
    pub grace_ends_at: Option<u64>,
    /// Whether it can be rolled back now.
    #[serde(default)]
    pub can_roll_back: bool,
    /// The fewest copies that any way to the new loads makes.
    pub copies_min: u64,
    /// Bytes copied so far.
    pub bytes_done: u64,
    /// Bytes of all copies; those that have not begun are taken for as large as the others.
    pub bytes_total: u64,
    /// Bytes per second that are being copied.
    pub bytes_per_second: u64,
    /// Milliseconds until all copies are made; none while nothing is copied.
    pub eta_ms: Option<u64>,
    /// What is missing until it counts as finished.
    pub signals: Option<SignalsRecord>,
    /// Its moves, by partition.
    pub moves: Vec<MoveRecord>,
}

impl PlanRecord {
    /// Whether its ring is in force and every group that has a majority has its new voters.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        let is_done = |moved: &MoveRecord| moved.is_serving() || moved.lacks_majority;
        self.phase == PlanPhase::Published && self.moves.iter().all(is_done)
    }

    /// Moves that are in this step, or held up at it.
    pub fn at(&self, step: MoveStage) -> impl Iterator<Item = &MoveRecord> {
        self.moves.iter().filter(move |moved| moved.step == Some(step))
    }

    /// How many moves there are in each stage, such as `84 pending, 12 copying`.
    #[must_use]
    pub fn stages(&self) -> String {
        let mut counts: BTreeMap<MoveStage, usize> = BTreeMap::new();
        for moved in &self.moves {
            *counts.entry(moved.stage).or_default() += 1;
        }
        let parts = counts.into_iter().map(|(stage, count)| format!("{count} {stage}"));
        parts.collect::<Vec<_>>().join(", ")
    }
}

/// What must be true of the cluster before a plan counts as finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SignalsRecord {
    /// Whether all pass.
    pub pass: bool,
    /// Nodes that have not adopted the epoch.
    pub nodes_behind: u32,
    /// Partitions with fewer healthy voters than owners.
    pub under_replicated: u32,
    /// Log entries that followers lack.
    pub backlog: u64,
    /// Share of requests sent by an outdated route, per mille.
    pub misrouted_per_mille: u32,
    /// Moves whose owners have not been compared after the swap.
    pub unverified: u32,
    /// Old copies that are not destroyed.
    pub copies_left: u32,
}

/// A move as it is recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveRecord {
    /// Its number in the plan.
    pub number: u32,
    /// The partition.
    #[schema(value_type = u32)]
    pub partition: PartitionId,
    /// Name of the node that gains a copy.
    pub gain: Option<String>,
    /// Name of the node that loses one.
    pub lose: Option<String>,
    /// Where it is.
    pub stage: MoveStage,
    /// The step that it is in or held up at; none when it has ended.
    pub step: Option<MoveStage>,
    /// Why it is blocked or was aborted.
    pub reason: Option<String>,
    /// Whether a majority of the partition's replicas is down: the rest of the plan does not wait for it.
    #[serde(default)]
    pub lacks_majority: bool,
    /// When it came to its stage, in unix milliseconds.
    pub since: u64,
    /// Bytes copied.
    pub bytes_done: u64,
    /// Bytes in all; 0 while unknown.
    pub bytes_total: u64,
    /// Bytes per second.
    pub bytes_per_second: u64,
    /// Milliseconds until its copy is made; none while nothing is copied.
    pub eta_ms: Option<u64>,
    /// Attempts that failed.
    pub failures: u32,
    /// What went wrong last.
    pub last_error: Option<String>,
    /// When it is tried again, in unix milliseconds.
    pub retry_at: Option<u64>,
    /// The log index that the copy must have applied before it may count.
    pub watermark: Option<u64>,
    /// The gate passed before publication.
    pub gate: Option<GateRecord>,
    /// Agreement of all owners after the cut-over.
    pub after_swap: Option<GateRecord>,
    /// Whether a replica of a move that was given up waits to be destroyed.
    pub residue: bool,
}

impl MoveRecord {
    /// Whether the new owner has taken over, or nothing is left to do.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        matches!(self.step, None | Some(MoveStage::Serving | MoveStage::Retiring))
    }
}

/// Agreement of digests at one index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GateRecord {
    /// The log index.
    pub index: u64,
    /// The digest, hexadecimal.
    pub digest: String,
}

/// The answer of `GET /v1/admin/migrations/why`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WhyAnswer {
    /// With `partition`: its moves, the newest plan first.
    pub moves: Vec<Why>,
    /// Without: what the moves of the plan that have not ended wait for, the most frequent first.
    #[serde(default)]
    pub causes: Vec<Cause>,
    /// Without: what the plan as a whole waits for, where no move does.
    #[serde(default)]
    pub plan: Option<PlanWhy>,
}

/// Why a plan is where it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanWhy {
    /// The plan.
    pub plan: u64,
    /// How far it is.
    pub phase: PlanPhase,
    /// What it waits for.
    pub reason: String,
    /// The command that takes it on.
    pub command: Option<String>,
}

/// Something that moves of a plan wait for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cause {
    /// The plan.
    pub plan: u64,
    /// The stage of these moves.
    pub stage: MoveStage,
    /// What they wait for.
    pub reason: String,
    /// The command that takes them on.
    pub command: Option<String>,
    /// How many wait.
    pub moves: u32,
    /// The partitions of the first of them.
    #[schema(value_type = Vec<u32>)]
    pub partitions: Vec<PartitionId>,
}

/// A plan at a glance, for status pages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PlanSummary {
    /// Its id.
    pub id: u64,
    /// `changes`, or `rollback of plan N`.
    pub kind: String,
    /// Its changes, in words.
    pub changes: Vec<String>,
    /// How far it is.
    pub phase: PlanPhase,
    /// Whether it is paused.
    pub paused: bool,
    /// How many moves there are in each stage.
    #[schema(value_type = BTreeMap<String, u32>)]
    pub stages: BTreeMap<MoveStage, u32>,
    /// Bytes copied so far.
    pub bytes_done: u64,
    /// Bytes of all copies, as far as known.
    pub bytes_total: u64,
    /// Milliseconds until all copies are made; none while nothing is copied.
    pub eta_ms: Option<u64>,
    /// When its grace ends, in unix milliseconds.
    pub grace_ends_at: Option<u64>,
    /// What is missing until it counts as finished.
    pub signals: Option<SignalsRecord>,
}

/// Why a move is where it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Why {
    /// Its plan.
    pub plan: u64,
    /// The move.
    pub record: MoveRecord,
    /// What it waits for.
    pub reason: String,
    /// The command that takes it on.
    pub command: Option<String>,
}

/// The answer of `GET /v1/admin/settings`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterSettings {
    /// Bytes per second of copies, in and out of each node; 0 pauses them.
    pub copy_bytes_per_second: u64,
    /// Moves that may copy at a time, to a node and from a node.
    pub moves_per_node: u32,
    /// Milliseconds for which old owners follow after a cut-over.
    pub grace_ms: u64,
    /// Milliseconds after which the copies of a node that is down are restored on other nodes; 0 for never.
    #[serde(default)]
    pub repair_after_ms: u64,
    /// Nodes that decide about membership, where there are enough: 3 or 5.
    #[serde(default)]
    pub membership_voters: u32,
    /// Milliseconds after which the copies of a partition are compared again; 0 for on order only.
    #[serde(default)]
    pub scrub_every_ms: u64,
}

/// The body of `POST /v1/admin/settings`; what is left out stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SettingsRequest {
    /// Bytes per second of copies.
    #[serde(default)]
    pub copy_bytes_per_second: Option<u64>,
    /// Moves at a time per node.
    #[serde(default)]
    #[schema(minimum = 1)]
    pub moves_per_node: Option<u32>,
    /// The grace, in milliseconds.
    #[serde(default)]
    #[schema(maximum = 3_153_600_000_000_u64)]
    pub grace_ms: Option<u64>,
    /// Milliseconds after which the copies of a node that is down are restored on other nodes; 0 for never, else at
    /// least 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 3_153_600_000_000_u64)]
    pub repair_after_ms: Option<u64>,
    /// Nodes that decide about membership: 3 or 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 3, maximum = 5)]
    pub membership_voters: Option<u32>,
    /// Milliseconds after which the copies of a partition are compared again; 0 for on order only, else at least a
    /// minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 3_153_600_000_000_u64)]
    pub scrub_every_ms: Option<u64>,
}
