//! The last resort: what has lost its majority for good goes on from the newest copy that is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use kvcore::cluster::{ClusterCommand, ClusterRefusal, Remnant};
use kvcore::{LogIndex, LogPosition, ReplicaId, Term};
use placement::{NodeId, NodeName, PartitionId};
use tokio::time::sleep;

use crate::describe::plans::name_of;
use crate::describe::survey::Survey;
use crate::orders::{OrderError, REPORT_TIMEOUT, newest_view, order, shown};
use crate::report::{Part, RaftReport, Reports};
use crate::service::Service;
use crate::view::View;

/// How often a recovery is ordered again that group 0 does not see the reason for yet.
const SETTLE_POLL: Duration = Duration::from_millis(500);

/// What has lost its majority, and what it can go on from.
#[derive(Debug)]
pub struct Findings {
    /// The view that it is held against.
    pub view: Arc<View>,
    /// The nodes that held the majorities and do not answer.
    pub gone: BTreeSet<NodeId>,
    /// The node that group 0 can go on from, if it has lost its majority.
    pub group0: Option<NodeId>,
    /// The newest copy of each partition without a majority; none if there is no copy.
    pub partitions: BTreeMap<PartitionId, Option<Survivor>>,
}

/// A replica that is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// Where it is.
    pub node: NodeId,
    /// The replica.
    pub replica: ReplicaId,
}

/// Asks all nodes what they have, and finds what has no majority.
///
/// # Errors
/// [`OrderError`] before there is a cluster, or if a missing node is still reached by another one.
pub async fn find(service: &dyn Service, deadline: Instant) -> Result<Findings, OrderError> {
    loop {
        let view = newest_view(service).await?;
        let reports = service.reports(true, Instant::now() + REPORT_TIMEOUT);
        let (mut reports, mut at_seeds) = join(reports, service.nodes_at_seeds()).await;
        at_seeds.retain(|node| !view.state.is_barred(*node));
        reports.retain(|node, _| !view.state.is_barred(*node));
        let found = findings(view, &reports);
        let name = |node| name_of(&found.view, node);
        let reached = |node: &NodeId| match at_seeds.contains(node) {
            // It has moved, and the connections have yet to follow.
            true => Some((name(*node), service.node_name().to_string())),
            false => Some((name(*node), name(witness(&found.view, &reports, *node)?))),
        };
        let Some((node, witness)) = found.gone.iter().find_map(reached) else { return Ok(found) };
        if Instant::now() + SETTLE_POLL + REPORT_TIMEOUT >= deadline {
            return Err(OrderError::StillReached { node, witness });
        }
        // It may have died just now.
        sleep(SETTLE_POLL).await;
    }
}

fn findings(view: Arc<View>, reports: &Reports) -> Findings {
    let is_live = |node| reports.contains_key(&node);
    let stuck = Survey { view: &view, reports, is_live }.without_majority();
    let mut gone = BTreeSet::new();
    let mut group0 = None;
    let mut partitions = BTreeMap::new();
    for (group, down) in stuck {
        if group.partition().is_some_and(|partition| is_recovered(&view, reports, partition)) {
            continue;
        }
        gone.extend(down);
        match group.partition() {
            Some(partition) => {
                partitions.insert(partition, newest_replica(&view, reports, partition));
            }
            None => group0 = newest_state(reports),
        }
    }
    Findings { view, gone, group0, partitions }
}

/// Who has a connection to a node that does not answer here.
fn witness(view: &View, reports: &Reports, node: NodeId) -> Option<NodeId> {
    // Nobody dials a node that is given up or whose address is another's now, so nobody misses it.
    if view.state.is_barred(node) || view.is_gone(node) {
        return None;
    }
    let mut informed = reports.iter().filter(|(_, report)| report.epoch >= view.epoch());
    informed.find(|(_, report)| !report.unreachable.contains_key(&node)).map(|(other, _)| *other)
}

/// What tells which of two logs has more: the later term, then the longer one.
fn log_end(raft: &RaftReport) -> (u64, u64) {
    (raft.last_term, raft.last)
}

/// Whether a partition was recovered already: the copy that is left goes on as soon as its node hears of it.
fn is_recovered(view: &View, reports: &Reports, partition: PartitionId) -> bool {
    let Some((survivor, _)) = view.state.survivor(partition) else { return false };
    let report = reports.get(&survivor.member.node);
    let mut there = report.into_iter().flat_map(|report| &report.replicas);
    there.any(|it| it.partition == partition && it.raft.replica == survivor.was.get())
}

fn newest_replica(view: &View, reports: &Reports, partition: PartitionId) -> Option<Survivor> {
    let known = view.state.copies(partition);
    let replicas = reports.iter().flat_map(|(node, report)| {
        let here = report.replicas.iter().filter(|replica| replica.partition == partition);
        here.map(|replica| (*node, &replica.raft))
    });
    let ranked = replicas.filter_map(|(node, raft)| {
        let (replica, applied) = (ReplicaId(raft.replica), LogIndex(raft.applied));
        known.iter().find(|it| it.node == node && it.replica == replica)?;
        let last = LogPosition { index: LogIndex(raft.last), term: Term(raft.last_term) };
        let rank =
            Remnant { replica, applied, last, is_voter: raft.part != Part::Learner }.rank()?;
        Some((rank, Survivor { node, replica }))
    });
    ranked.max_by(|(one, _), (other, _)| one.cmp(other)).map(|(_, survivor)| survivor)
}

/// The node that knows most of what group 0 has decided: by its own replica, unless a view is ahead of the best of them.
fn newest_state(reports: &Reports) -> Option<NodeId> {
    let (revision, viewer) = reports.iter().map(|(node, it)| (it.revision, *node)).max()?;
    let logs = reports.iter().filter_map(|(node, it)| Some((it.cluster_group.as_ref()?, *node)));
    let newest = logs.max_by_key(|(log, _)| log_end(log));
    Some(newest.filter(|(log, _)| log.last >= revision).map_or(viewer, |(_, node)| node))
}

/// Has everything without a majority go on from what is left, if these are the nodes that are missing.
///
/// # Errors
/// [`OrderError`]; what was recovered until then stays so, and the order can be given again.
pub async fn recover(
    service: &dyn Service,
    gone: &[NodeName],
    deadline: Instant,
) -> Result<Findings, OrderError> {
    let found = find(service, deadline).await?;
    let missing: BTreeSet<String> = found.gone.iter().map(|it| name_of(&found.view, *it)).collect();
    if missing != gone.iter().map(ToString::to_string).collect() {
        return Err(OrderError::OthersGone { gone: missing.into_iter().collect() });
    }
    if let Some(node) = found.group0 {
        let before = found.view.state.revision;
        service.recover_group0(node, found.gone.clone(), deadline).await?;
        shown(service, |state| state.revision > before).await;
    }
    let survivors = found.partitions.iter();
    let survivors = survivors.filter_map(|(partition, it)| Some((*partition, (*it)?.replica)));
    let survivors: Vec<(PartitionId, ReplicaId)> = survivors.collect();
    while !survivors.is_empty() {
        let before = service.view().map_or(0, |view| view.state.recoveries.len());
        let (gone, survivors) = (found.gone.clone(), survivors.clone());
        let command = ClusterCommand::Recover { gone, survivors, at_ms: 0 };
        match order(service, command, deadline).await {
            // Whoever leads group 0 has yet to notice which nodes live, and which do not.
            Err(OrderError::Cluster(
                ClusterRefusal::NotDown { .. }
                | ClusterRefusal::StillNeeded { .. }
                | ClusterRefusal::NoSuchReplica { .. },
            )) if Instant::now() + SETTLE_POLL < deadline => sleep(SETTLE_POLL).await,
            Err(error) => return Err(error),
            Ok(_) => {
                shown(service, |state| state.recoveries.len() > before).await;
                break;
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use kvcore::Revision;
    use kvcore::cluster::{ClusterOutcome, Health, apply};

    use super::*;
    use crate::http::tests::fake::{Fake, first_view, name, reports};

    #[test]
    fn what_was_recovered_is_not_lost_before_its_node_has_heard_of_it() {
        let view = first_view();
        let reports = reports(&view, &[2, 3]);
        let mut state = (*view.state).clone();
        let found = findings(Arc::new(view), &reports);
        let left = |(partition, survivor): (&PartitionId, &Option<Survivor>)| {
            (*partition, survivor.expect("n1 has a copy of all").replica)
        };
        let survivors: Vec<_> = found.partitions.iter().map(left).collect();
        assert_eq!(survivors.len(), 16);
        let down = found.gone.iter().map(|node| (*node, Health::Down)).collect();
        let recover = ClusterCommand::Recover { gone: found.gone, survivors, at_ms: 0 };
        for (revision, command) in (2..).zip([ClusterCommand::SetHealth(down), recover]) {
            assert_eq!(apply(&mut state, Revision(revision), command), ClusterOutcome::Done);
        }
        let again = findings(Arc::new(View::new(Arc::new(state))), &reports);
        assert!(again.partitions.is_empty(), "{:?}", again.partitions);
    }

    #[tokio::test]
    async fn a_node_that_somebody_still_reaches_is_not_given_up() {
        let (service, view) = (Fake::founded(), first_view());
        let mut reports = reports(&view, &[2, 3]);
        for report in reports.values_mut() {
            report.epoch = view.epoch();
            report.unreachable.remove(&NodeId::from_u128(3));
        }
        *service.reports.lock().unwrap() = reports;
        let refusal =
            recover(&service, &[name("n2"), name("n3")], Instant::now()).await.unwrap_err();
        assert!(refusal.to_string().starts_with("n3 is still connected to n1"), "{refusal}");
        assert!(find(&service, Instant::now()).await.is_err(), "nor is it proposed");
    }

    #[tokio::test]
    async fn a_node_that_answers_as_a_seed_is_not_given_up() {
        let (mut service, view) = (Fake::founded(), first_view());
        let mut reports = reports(&view, &[2, 3]);
        for report in reports.values_mut() {
            report.unreachable = [2, 3].map(|it| (NodeId::from_u128(it), String::new())).into();
        }
        *service.reports.lock().unwrap() = reports;
        assert_eq!(find(&service, Instant::now()).await.unwrap().gone.len(), 2);
        service.at_seeds.insert(NodeId::from_u128(3));
        let refusal = find(&service, Instant::now()).await.unwrap_err();
        assert!(refusal.to_string().starts_with("n3 is still connected to n1"), "{refusal}");
    }

    #[test]
    fn a_node_at_the_address_of_a_dead_one_has_witnesses_and_the_dead_one_has_none() {
        let [first, dead, successor] = [1, 2, 3].map(NodeId::from_u128);
        let mut state = (*first_view().state).clone();
        let address = state.nodes[&successor].registration.peer_address.clone();
        let record = state.nodes.get_mut(&dead).unwrap();
        (record.health, record.registration.peer_address) = (Health::Down, address);
        let view = View::new(Arc::new(state));
        let mut reports = reports(&view, &[2, 3]);
        for report in reports.values_mut() {
            report.epoch = view.epoch();
            report.unreachable.clear();
        }
        assert_eq!(witness(&view, &reports, successor), Some(first));
        assert_eq!(witness(&view, &reports, dead), None);
    }

    #[test]
    fn a_log_of_a_later_term_is_newer_than_a_longer_one() {
        let view = first_view();
        let mut reports = reports(&view, &[]);
        for (report, (term, last)) in reports.values_mut().zip([(3, 11), (3, 10), (2, 99)]) {
            let raft = &mut report.replicas[0].raft;
            (raft.last, raft.last_term) = (last, term);
        }
        let newest = newest_replica(&view, &reports, PartitionId::new(0)).unwrap();
        assert_eq!(newest.node, NodeId::from_u128(1));
    }
}
