//! Cluster status for operators and clients: API responses and hints.
//!
//! The API's types are distinct from the core's types. This module converts the core's state to the
//! API's types.

pub mod advice;
pub mod alarms;
pub mod balance;
pub mod closure;
pub mod downtime;
pub mod draft;
mod duration;
mod health_summary;
pub mod measurements;
pub mod nodes;
pub mod outpaced;
pub mod partitions;
pub mod phrases;
pub mod plans;
pub mod preconditions;
pub mod preview;
mod risks;
pub mod sizes;
pub mod stalls;
mod timing;
pub mod traffic;
pub mod warnings;
pub mod words;
mod zones;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use kvapi::admin::{
    ClusterStatus, GroupZeroStatus, InitAnswer, NodeStage, NodeStatus, RedundancyStatus,
    RingHistory, RingHistoryEntry, Usage,
};
use kvapi::changes::Recording;
use kvapi::upkeep::UpgradeStatus;
use kvapi::{Directory, DirectoryNode, Health, LeaderHint, LocateAnswer, OwnerHint, RingDocument};
use kvcore::cluster::{ClusterState, NodeRecord, node_state};
use kvcore::decisions::bootstrap::BootstrapSummary;
use kvcore::decisions::survey::Survey;
use kvcore::report::{RaftReport, RaftRole, ReplicaReport, Reports};
use migration::Phase;
use placement::{
    Epoch, NodeId, NodeName, NodeState, OwnerRole, PartitionBits, Placement, Redundancy,
    RingSnapshot,
};

use self::nodes::ReportingNode;
use self::words::count;
use crate::view::View;

/// Returns the leader hint for `node`, or `None` if the node is not in the directory.
#[must_use]
pub fn leader(view: &View, node: NodeId) -> Option<LeaderHint> {
    let registration = &view.node(node)?.registration;
    Some(LeaderHint {
        node,
        name: registration.name.clone(),
        client_address: registration.client_address.clone(),
    })
}

/// Returns hints for a partition's owners, primary first. Owners that are not in the directory are
/// omitted.
#[must_use]
pub fn owners(view: &View, owners: impl IntoIterator<Item = NodeId>) -> Vec<OwnerHint> {
    let hint = |(rank, node)| {
        let registration = &view.node(node)?.registration;
        Some(OwnerHint {
            node,
            name: registration.name.clone(),
            zone: registration.zone.clone(),
            role: OwnerRole::of_rank(rank),
            client_address: registration.client_address.clone(),
        })
    };
    owners.into_iter().enumerate().filter_map(hint).collect()
}

/// The response to `GET /v1/locate/{key}`.
#[must_use]
pub fn located(view: &View, placement: &Placement, known_leader: Option<NodeId>) -> LocateAnswer {
    LocateAnswer {
        key_hash: placement.key_hash,
        key_hash_text: placement.key_hash.to_string(),
        partition: placement.partition,
        epoch: placement.epoch,
        owners: owners(view, placement.owners.iter().map(|owner| owner.node)),
        leader: known_leader.and_then(|node| leader(view, node)),
    }
}

/// The response to `GET /v1/ring`.
#[must_use]
pub fn ring_document(state: &ClusterState, ring: &RingSnapshot) -> RingDocument {
    let mut nodes: Vec<_> = state.nodes.values().map(|it| directory_node(state, it)).collect();
    nodes.sort_by(|one, other| one.name.cmp(&other.name));
    let directory = Directory { revision: state.directory_revision, nodes };
    RingDocument { snapshot: ring.clone(), directory }
}

fn directory_node(state: &ClusterState, record: &NodeRecord) -> DirectoryNode {
    let registration = &record.registration;
    DirectoryNode {
        id: registration.id,
        name: registration.name.clone(),
        zone: registration.zone.clone(),
        weight: nodes::weight(state, registration),
        client_address: registration.client_address.clone(),
        peer_address: registration.peer_address.clone(),
        health: health(record.health),
    }
}

fn health(health: kvcore::cluster::Health) -> Health {
    match health {
        kvcore::cluster::Health::Up => Health::Up,
        kvcore::cluster::Health::Suspect => Health::Suspect,
        kvcore::cluster::Health::Down => Health::Down,
    }
}

/// Returns the ring of `epoch`, if it is the current ring or a plan retains it for a rollback.
#[must_use]
pub fn retained_ring(state: &ClusterState, epoch: Epoch) -> Option<&RingSnapshot> {
    let bases = state.plans.iter().filter_map(|plan| plan.base.as_ref());
    bases.chain([&state.ring]).find(|ring| ring.epoch() == epoch)
}

/// The response to `GET /v1/admin/ring`.
#[must_use]
pub fn ring_history(view: &View) -> RingHistory {
    let state = &view.state;
    let published_by = |epoch: Epoch| {
        state.plans.iter().find(|plan| match plan.phase {
            Phase::Published { epoch: published, .. }
            | Phase::Finished { epoch: published, .. } => published == epoch,
            Phase::Moving | Phase::Aborted { .. } => false,
        })
    };
    let entries = state.epochs.iter().map(|record| {
        let plan = published_by(record.epoch);
        let kind = match plan {
            Some(plan) => plans::kind(plan),
            None if record.epoch == Epoch::ZERO.next() => "founding".to_owned(),
            None => "unknown".to_owned(),
        };
        let changes = plan.map_or(&[][..], |plan| &plan.changes);
        RingHistoryEntry {
            epoch: record.epoch,
            checksum: record.checksum.to_string(),
            activated_at: record.activated_at_ms,
            plan: plan.map(|plan| plan.id.get()),
            kind,
            changes: changes.iter().map(|it| plans::change(view, it)).collect(),
            kept: retained_ring(state, record.epoch).is_some(),
        }
    });
    RingHistory { entries: entries.collect() }
}

/// The response to `POST /v1/admin/init`.
#[must_use]
pub fn bootstrapped(bootstrapped: &BootstrapSummary) -> InitAnswer {
    InitAnswer {
        cluster_id: bootstrapped.cluster.to_string(),
        epoch: bootstrapped.epoch,
        nodes: bootstrapped.initial_nodes.iter().map(|node| node.name.clone()).collect(),
        redundancy: redundancy_status(bootstrapped.partition_bits, &bootstrapped.redundancy),
    }
}

/// The response to `GET /v1/admin/status`. A node that is missing from `reports` did not respond in
/// time.
#[must_use]
pub fn status(
    view: &View,
    view_age: Duration,
    reports: &Reports,
    with_replicas: bool,
) -> ClusterStatus {
    let state = &view.state;
    let nodes = nodes(view, reports, with_replicas);
    let survey =
        Survey { state: &view.state, reports, is_live: |node| reports.contains_key(&node) };
    let partitions = survey.partitions();
    let cluster_group = survey.cluster_group();

    let mut availability = health_summary::availability(view, &nodes, &partitions, &cluster_group);
    health_summary::add_disputes(&mut availability, reports, view.state.level);
    if partitions.without_leader > partitions.electing {
        let stuck = survey.without_majority().into_iter();
        availability.without_majority = stuck.filter_map(|(group, _)| group.partition()).collect();
    }

    let plan = plans::unfinished(view);
    let read_only_until_ms = read_only_partitions(view, reports).max();
    let timing = timing::timing(view, reports);
    if let Some(closed) = closure::ClosedPartitions::find(reports) {
        availability.now.push_str(&format!("; {}", closed.summary()));
    } else if read_only_until_ms.is_some() {
        let count = read_only_partitions(view, reports).count();
        let all = state.ring.partition_bits().count() as usize;
        let scope = if count + partitions.without_leader as usize >= all {
            "the cluster is".to_owned()
        } else {
            format!("{count} of them are")
        };
        availability.now.push_str(&format!("; {scope} read-only"));
    }

    ClusterStatus {
        cluster_id: state.cluster.to_string(),
        epoch: view.epoch(),
        revision: state.revision.get(),
        view_age_ms: millis(view_age),
        partitions: state.ring.partition_bits().count(),
        replication_factor: state.ring.replication_factor().get(),
        group0: group0(view, reports),
        staged: state.draft.iter().map(|it| plans::change(view, it)).collect(),
        plan: plan.map(|plan| plans::summary(view, plan)),
        redundancy: redundancy_status(state.ring.partition_bits(), &view.ring.redundancy()),
        feature_level: state.level.get(),
        upgrade: None,
        read_only_until_ms,
        maintenance: in_maintenance(view),
        alarms: alarms::of_cluster(view, &nodes, reports).into_iter().map(Into::into).collect(),
        hint: advice::next_step(view, &nodes, &availability, &timing, reports),
        availability,
        timing,
        redis_rejected: redis_rejected(reports),
        nodes,
    }
}

/// The response to `GET /v1/admin/usage`. Each partition is counted on its most advanced replica.
#[must_use]
pub fn usage(view: &View, reports: &Reports) -> Usage {
    let mut usage = Usage::default();
    usage.partitions_missing = view.state.ring.partition_bits().count();
    for (_, replica) in most_advanced_replicas(reports) {
        usage.keys = usage.keys.saturating_add(replica.keys);
        usage.bytes = usage.bytes.saturating_add(replica.bytes);
        usage.partitions_missing = usage.partitions_missing.saturating_sub(1);
    }
    usage
}

/// Returns one replica of each reported partition, with its node: the leader, if there is one.
#[must_use]
pub fn most_advanced_replicas(reports: &Reports) -> Vec<(NodeId, &ReplicaReport)> {
    best_replicas(reports, |raft| (raft.role == RaftRole::Leader, raft.applied))
}

/// Like [`most_advanced_replicas`], but returns replicas that have applied every acknowledged write. A
/// new leader may not have done so yet.
#[must_use]
pub fn newest_replicas(reports: &Reports) -> Vec<(NodeId, &ReplicaReport)> {
    best_replicas(reports, |raft| (raft.applied, raft.role == RaftRole::Leader))
}

fn best_replicas<R: Ord>(
    reports: &Reports,
    rank: impl Fn(&RaftReport) -> R,
) -> Vec<(NodeId, &ReplicaReport)> {
    let mut replicas = Vec::new();
    for (node, report) in reports {
        let usable = report
            .replicas
            .iter()
            .filter(|replica| replica.raft.applied > 0 && !replica.raft.is_set_aside);
        replicas.extend(usable.map(|replica| (*node, replica)));
    }

    replicas.sort_by_key(|(_, replica)| (replica.partition, Reverse(rank(&replica.raft))));
    replicas.dedup_by_key(|(_, replica)| replica.partition);
    replicas
}

fn redis_rejected(reports: &Reports) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::<String, u64>::new();
    for (name, count) in reports.values().flat_map(|report| &report.redis_rejected) {
        let sum = sums.entry(name.clone()).or_default();
        *sum = sum.saturating_add(*count);
    }
    sums
}

/// Describes the partitions whose leaders report that they record changes for a continuous backup.
#[must_use]
pub fn recording(reports: &Reports) -> Recording {
    let replicas = reports.values().flat_map(|report| &report.replicas);
    let ends_ms: BTreeMap<_, _> = replicas
        .filter(|replica| replica.raft.role == RaftRole::Leader)
        .filter_map(|replica| Some((replica.partition, replica.raft.recording_until_ms?)))
        .collect();

    let mut recording = Recording::default();
    recording.partitions = ends_ms.len() as u32;
    recording.until_ms = ends_ms.into_values().min();
    recording
}

/// Returns when read-only mode ends, in Unix milliseconds, for each partition whose leader reports that mode.
pub fn read_only_partitions(view: &View, reports: &Reports) -> impl Iterator<Item = u64> {
    let now_ms = view.wall_ms();
    reports.values().flat_map(move |report| {
        let leading =
            report.replicas.iter().filter(|replica| replica.raft.role == RaftRole::Leader);
        leading
            .map(|replica| replica.raft.read_only_until_ms)
            .filter(move |until_ms| *until_ms > now_ms)
    })
}

/// Returns the names of the nodes in maintenance. Skips nodes that have left, which earlier
/// releases keep on the list.
fn in_maintenance(view: &View) -> Vec<NodeName> {
    let names = view.state.maintenance.iter().filter_map(|node| view.name_of(*node).cloned());
    let mut names: Vec<_> = names.collect();
    names.sort();
    names
}

/// Replaces the hint to apply the staged changes with the reason why they are rejected. Changes can
/// become invalid after they are staged.
pub fn add_rejection(status: &mut ClusterStatus, view: &View, rejection: &draft::DraftRejection) {
    if status.hint.as_deref() == Some(advice::APPLY_STAGED) {
        let why = plans::with_names(rejection, view);
        status.hint =
            Some(format!("the staged changes cannot be applied ({why}): `kvctl plan clear`"));
    }
}

/// Adds the upgrade status, for when the responding node supports a newer feature level than the
/// cluster uses.
pub fn add_upgrade(status: &mut ClusterStatus, view: &View, not_upgraded: &[NodeId]) {
    let names = not_upgraded.iter().filter_map(|node| view.name_of(*node).cloned());
    let mut waiting_for: Vec<NodeName> = names.collect();
    waiting_for.sort();
    let next = match waiting_for.as_slice() {
        [] => "all nodes are upgraded: `kvctl upgrade finish`".to_owned(),
        names => format!("upgrade {}, then `kvctl upgrade finish`", words::all_of(names)),
    };
    status.hint.get_or_insert(next);
    status.upgrade = Some(UpgradeStatus { waiting_for });
}

/// Returns the status of group 0, as reported by its replicas.
fn group0(view: &View, reports: &Reports) -> GroupZeroStatus {
    let replicas =
        reports.iter().filter_map(|(node, report)| Some((node, report.cluster_group.as_ref()?)));
    let leaders = replicas.clone().filter(|(_, raft)| raft.role == RaftRole::Leader);
    let leader = leaders.max_by_key(|(_, raft)| raft.term).map(|(node, _)| *node);
    let voters = view.state.group0.iter().filter_map(|member| view.name_of(member.node));
    let mut voters: Vec<_> = voters.cloned().collect();
    voters.sort();
    GroupZeroStatus {
        leader: leader.and_then(|node| view.name_of(node)).cloned(),
        term: replicas.map(|(_, raft)| raft.term).max().unwrap_or(0),
        voters,
    }
}

/// Returns all nodes in the directory, sorted by zone and name.
fn nodes(view: &View, reports: &Reports, with_replicas: bool) -> Vec<NodeStatus> {
    let loads = loads(view);
    let status = |record: &NodeRecord| {
        let id = record.registration.id;
        let mut node = node_status(
            directory_node(&view.state, record),
            node_state(&view.state, id),
            loads.get(&id),
        );
        if view.state.predecessor(id).is_some() {
            node.stage = NodeStage::Replacement;
        }
        let reporting = |report| ReportingNode {
            registration: &record.registration,
            cluster: Some(view.state.cluster),
            stage: node.stage,
            report,
        };
        let info = reports.get(&id).map(reporting);
        node.info = info.map(|it| nodes::info(&it, Some(view), with_replicas));
        node
    };
    let mut nodes: Vec<_> = view.state.nodes.values().map(status).collect();
    nodes.sort_by(|one, other| (&one.zone, &one.name).cmp(&(&other.zone, &other.name)));
    nodes
}

/// Converts a duration to whole milliseconds, saturating.
#[must_use]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The number of primaries and replicas that the ring assigns to a node.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    primaries: u32,
    replicas: u32,
}

fn loads(view: &View) -> BTreeMap<NodeId, Load> {
    let mut loads: BTreeMap<NodeId, Load> = BTreeMap::new();
    for partition in view.ring.partition_bits().partitions() {
        for (rank, node) in view.owners(partition).enumerate() {
            let load = loads.entry(node).or_default();
            load.replicas += 1;
            load.primaries += u32::from(rank == 0);
        }
    }
    loads
}

fn node_status(node: DirectoryNode, state: NodeState, load: Option<&Load>) -> NodeStatus {
    let load = load.copied();
    let Load { primaries, replicas } = load.unwrap_or_default();
    NodeStatus {
        id: node.id,
        name: node.name,
        zone: node.zone,
        weight: node.weight,
        client_address: node.client_address,
        peer_address: node.peer_address,
        health: node.health,
        stage: if load.is_some() { NodeStage::Member } else { NodeStage::Spare },
        state,
        primaries,
        replicas,
        info: None,
    }
}

fn redundancy_status(bits: PartitionBits, redundancy: &Redundancy) -> RedundancyStatus {
    let partitions = bits.count();
    let factor = u32::from(redundancy.replication_factor);
    RedundancyStatus {
        zones_achieved_min: u32::from(redundancy.zones_covered_min),
        zones_possible: redundancy.zones_total.min(factor),
        under_replicated_partitions: if redundancy.under_replicated { partitions } else { 0 },
        detail: redundancy_sentence(redundancy),
    }
}

fn redundancy_sentence(redundancy: &Redundancy) -> String {
    let replicas = redundancy.owners_per_partition;
    let zones = redundancy.zones_covered_min;
    let survives = match (redundancy.survives_zone_loss, redundancy.survives_node_loss) {
        (true, _) => "tolerates the loss of any one zone",
        (false, true) => "tolerates the loss of any one node, but not of every zone",
        (false, false) => "the loss of a node makes its partitions unavailable",
    };
    format!(
        "{replicas} of {} replicas in at least {}: {survives}",
        redundancy.replication_factor,
        count(zones, "zone")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster::{first_view, reports};

    #[test]
    fn the_newest_replica_is_the_leader_unless_another_has_applied_more() {
        let mut reports = reports(&first_view(), &[]);
        let leader = most_advanced_replicas(&reports)[0].0;
        assert_eq!(newest_replicas(&reports)[0].0, leader);

        let (&former, report) = reports.iter_mut().find(|(node, _)| **node != leader).unwrap();
        report.replicas[0].raft.applied += 1;
        assert_eq!(newest_replicas(&reports)[0].0, former);
        assert_eq!(most_advanced_replicas(&reports)[0].0, leader);
    }
}
