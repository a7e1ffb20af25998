//! Converts node reports to API responses.

use kvapi::admin::{NodeInfo, NodeStage, ReplicaInfo, ReplicaRole};
use kvcore::ClusterId;
use kvcore::cluster::{ClusterState, Registration};
use kvcore::report::{NodeReport, RaftReport, RaftRole, ReplicaReport};

use super::sizes::sizes_on_disk;
use crate::view::View;

/// A node's report, with the node's identity.
pub struct ReportingNode<'a> {
    pub registration: &'a Registration,
    pub cluster: Option<ClusterId>,
    pub stage: NodeStage,
    pub report: &'a NodeReport,
}

/// Converts a node's report to `NodeInfo`. Node names are resolved through the view, if there is
/// one.
pub fn info(node: &ReportingNode<'_>, view: Option<&View>, with_replicas: bool) -> NodeInfo {
    let ReportingNode { registration, cluster, stage, report } = node;
    let leaders = report.replicas.iter().filter(|it| it.raft.role == RaftRole::Leader).count();
    let rafts = report.replicas.iter().map(|it| &it.raft).chain(&report.cluster_group);
    let is_leaderless =
        |raft: &&RaftReport| raft.leader.is_none() && raft.voters.contains(&registration.id);
    let replicas = || report.replicas.iter().map(|it| replica(it, view)).collect();

    NodeInfo {
        cluster_id: cluster.map(|cluster| cluster.to_string()),
        id: registration.id,
        name: registration.name.clone(),
        zone: registration.zone.clone(),
        weight: view.map_or(registration.weight.get(), |view| weight(&view.state, registration)),
        client_address: registration.client_address.clone(),
        peer_address: registration.peer_address.clone(),
        stage: *stage,
        epoch: report.epoch,
        view_revision: report.revision,
        view_age_ms: report.view_age_ms,
        partitions: number(report.replicas.len()),
        leaders: number(leaders),
        replicas_not_ready: number(rafts.filter(is_leaderless).count())
            .max(report.stats.catching_up),
        replicas: with_replicas.then(replicas),
        log_bytes: report.log_bytes,
        data_bytes: data_bytes(report),
        disk_available: report.disk_available,
        disk_total: report.disk_total,
        disk_ok: report.disk_ok,
        version: report.version.clone(),
        unix_ms: report.unix_ms,
        alarms: super::alarms::of_node(report, view),
    }
}

/// Returns a node's weight. A member has its weight in the ring; the registered weight applies only
/// until the node joins.
pub fn weight(state: &ClusterState, registration: &Registration) -> u32 {
    state.ring.topology().get(registration.id).map_or(registration.weight, |it| it.weight).get()
}

/// Returns the node's data size. Table files alone omit data that is only in the write-ahead log so
/// far, which may be all of it.
fn data_bytes(report: &NodeReport) -> u64 {
    let live = sizes_on_disk(report).fold(0, |sum, (_, bytes)| bytes.saturating_add(sum));
    live.max(report.data_bytes)
}

fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

fn replica(replica: &ReplicaReport, view: Option<&View>) -> ReplicaInfo {
    let raft = &replica.raft;
    ReplicaInfo {
        partition: replica.partition,
        role: role(raft.role),
        leader: raft.leader.and_then(|leader| view?.name_of(leader)).cloned(),
        term: raft.term,
        commit_index: raft.commit,
        applied_index: raft.applied,
        generation: raft.generation,
    }
}

/// Converts a replica's role to the API type.
pub fn role(raft_role: RaftRole) -> ReplicaRole {
    match raft_role {
        RaftRole::Leader => ReplicaRole::Leader,
        RaftRole::Follower => ReplicaRole::Follower,
        RaftRole::Learner => ReplicaRole::Learner,
        RaftRole::Candidate => ReplicaRole::Candidate,
    }
}
