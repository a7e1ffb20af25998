//! Converts node reports to API responses, and collects the alarms of the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use kvapi::admin::{Alarm, NodeInfo, NodeStage, NodeStatus, ReplicaInfo, ReplicaRole};
use kvcore::ClusterId;
use kvcore::cluster::{ClusterState, Registration};
use kvcore::decisions::links;
use kvcore::report::{AlarmReport, NodeReport, RaftReport, RaftRole, ReplicaReport, Reports};
use placement::NodeId;

use super::health_summary::is_down;
use super::plans::{name_of, with_names};
use super::sizes::sizes_on_disk;
use super::words::all_of;
use crate::observability::alarms::AlarmCondition;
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
        alarms: alarms(report, view),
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

fn alarm(alarm: &AlarmReport, view: Option<&View>) -> Alarm {
    let detail = match view {
        Some(view) => with_names(&alarm.detail, view),
        None => alarm.detail.clone(),
    };
    Alarm { code: alarm.code.clone(), detail }
}

/// Returns a node's own alarms and the alarms for its links to peers.
fn alarms(report: &NodeReport, view: Option<&View>) -> Vec<Alarm> {
    let own = report.alarms.iter().map(|it| alarm(it, view));
    let unreachable = report.unreachable.iter().filter_map(|(peer, reason)| {
        // Ignore nodes that have left.
        let name = view?.name_of(*peer)?;
        Some(Alarm { code: "peer-unreachable".to_owned(), detail: format!("{name}: {reason}") })
    });
    let relayed = report.relayed.iter().filter_map(|(peer, relay)| {
        let detail = format!("{}: {}", view?.name_of(*peer)?, relayed_through(view?, *relay));
        Some(Alarm { code: "peer-unreachable".to_owned(), detail })
    });
    own.chain(unreachable).chain(relayed).collect()
}

fn relayed_through(view: &View, relay: NodeId) -> String {
    format!("no direct connection; traffic is relayed through {}", name_of(view, relay))
}

/// Returns the cluster's alarms, deduplicated: a down node is one alarm, however many peers cannot
/// reach it.
pub fn cluster_alarms(view: &View, nodes: &[NodeStatus], reports: &Reports) -> Vec<Alarm> {
    let mut alarms = Vec::new();
    let reason = |node: NodeId| reports.values().find_map(|report| report.unreachable.get(&node));
    for node in nodes.iter().filter(is_down) {
        let why = reason(node.id).map_or("not responding", String::as_str);
        let witness_note = links::witness(reports, node.id)
            .map(|by| format!("; {} still receives its heartbeats", name_of(view, by)));
        let detail =
            format!("{} ({}): {why}{}", node.name, node.zone, witness_note.unwrap_or_default());
        alarms.push(Alarm { code: "node-down".to_owned(), detail });
    }
    for node in nodes {
        let Some(report) = reports.get(&node.id) else { continue };
        alarms.extend(report.alarms.iter().map(|it| {
            let Alarm { code, detail } = alarm(it, Some(view));
            // These alarms are about another node than the node that raises them.
            let about_others = [
                AlarmCondition::Unrepaired,
                AlarmCondition::MoveStalled,
                AlarmCondition::LeaderChurn,
            ];
            let is_own = about_others.iter().all(|it| it.code() != code);
            Alarm { code, detail: if is_own { format!("{}: {detail}", node.name) } else { detail } }
        }));
    }
    alarms.extend(broken_links(view, nodes, reports));

    let mut seen = BTreeSet::new();
    alarms.retain(|alarm| seen.insert((alarm.code.clone(), alarm.detail.clone())));
    alarms
}

/// Returns one alarm for each node that responds to this node but that other nodes cannot reach
/// directly.
fn broken_links(view: &View, nodes: &[NodeStatus], reports: &Reports) -> Vec<Alarm> {
    let mut unreachable_from: BTreeMap<NodeId, (Vec<&str>, String)> = BTreeMap::new();
    for node in nodes {
        let Some(report) = reports.get(&node.id) else { continue };
        let unreachable = report.unreachable.iter().map(|(peer, reason)| (peer, reason.clone()));
        let relayed =
            report.relayed.iter().map(|(peer, relay)| (peer, relayed_through(view, *relay)));
        for (peer, reason) in unreachable.chain(relayed).filter(|(it, _)| reports.contains_key(it))
        {
            let (by, _) = unreachable_from.entry(*peer).or_insert((Vec::new(), reason));
            by.push(node.name.as_str());
        }
    }
    let alarms = nodes.iter().filter_map(|node| {
        let (by, reason) = unreachable_from.get(&node.id)?;
        let detail = format!("{} cannot be reached by {}: {reason}", node.name, all_of(by));
        Some(Alarm { code: "peer-unreachable".to_owned(), detail })
    });
    alarms.collect()
}
