//! The last resort: what has lost its majority for good goes on from the newest copy that is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use kvcore::cluster::{ClusterRefusal, Continuation, RecoveryId, RecoveryOrder};
use kvcore::{Level, LogPosition, ReplicaId, Revision};
use placement::{NodeId, NodeName, PartitionId};
use tokio::time::sleep;

use crate::describe::plans::name_of;
use crate::describe::survey::Survey;
use crate::orders::{OrderError, REPORT_TIMEOUT, newest_view, order, shown};
use crate::report::{RaftReport, Reports};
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
    /// Replicas of those partitions that cannot vote, although their nodes answer.
    pub voteless: BTreeSet<ReplicaId>,
}

/// A replica that is left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// Where it is.
    pub node: NodeId,
    /// The replica.
    pub replica: ReplicaId,
    /// The last entry of its log.
    pub last: LogPosition,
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
    let replicas = reports.values().flat_map(|report| &report.replicas);
    let remnants =
        replicas.filter(|it| partitions.contains_key(&it.partition)).map(|it| it.raft.remnant());
    let voteless = remnants.filter(|it| !it.can_vote()).map(|it| it.replica).collect();
    Findings { view, gone, group0, partitions, voteless }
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

/// Whether a partition was recovered already: the copy that is left goes on as soon as its node hears of it.
fn is_recovered(view: &View, reports: &Reports, partition: PartitionId) -> bool {
    let Some((survivor, _)) = view.state.survivor(partition) else { return false };
    let Some(report) = reports.get(&survivor.member.node) else { return false };
    let there = report
        .replicas
        .iter()
        .find(|it| it.partition == partition)
        .map(|it| ReplicaId(it.raft.replica));
    match survivor.was {
        kvcore::cluster::Survivor::NOTHING => {
            view.state.copies(partition).contains(&survivor.member)
                && there < Some(survivor.member.replica)
        }
        was => there == Some(was),
    }
}

fn newest_replica(view: &View, reports: &Reports, partition: PartitionId) -> Option<Survivor> {
    let replicas = reports.iter().flat_map(|(node, report)| {
        let here = report.replicas.iter().filter(|replica| replica.partition == partition);
        here.map(|replica| (*node, replica.raft.remnant()))
    });
    let (node, remnant) = view.state.newest_replica(partition, replicas)?;
    Some(Survivor { node, replica: remnant.replica, last: remnant.last })
}

fn newest_state(reports: &Reports) -> Option<NodeId> {
    kvcore::cluster::newest_state(reports.iter().map(|(node, report)| {
        (*node, Revision(report.revision), report.cluster_group.as_ref().map(RaftReport::remnant))
    }))
}

/// Has everything without a majority go on from what is left, if these are the nodes that are missing. Of the
/// partitions without a replica, those in `restart_empty` restart without keys.
///
/// # Errors
/// [`OrderError`]; what was recovered until then stays so, and the order can be given again.
pub async fn recover(
    service: &dyn Service,
    gone: &[NodeName],
    restart_empty: &BTreeSet<PartitionId>,
    deadline: Instant,
) -> Result<Findings, OrderError> {
    let found = find(service, deadline).await?;
    let missing: BTreeSet<String> = found.gone.iter().map(|it| name_of(&found.view, *it)).collect();
    if missing != gone.iter().map(ToString::to_string).collect() {
        return Err(OrderError::OthersGone { gone: missing.into_iter().collect() });
    }
    if let Some(partition) = restart_empty.iter().find(|it| found.partitions.get(it) != Some(&None))
    {
        let reason = format!("partition {partition} has a replica, and is not restarted empty");
        return Err(OrderError::Malformed { reason });
    }
    if !restart_empty.is_empty() && found.view.state.level < Level::EIGHTH {
        return Err(ClusterRefusal::LevelTooLow { needed: Level::EIGHTH }.into());
    }
    if let Some(node) = found.group0 {
        let before = found.view.state.revision;
        service.recover_group0(node, found.gone.clone(), deadline).await?;
        shown(service, |state| state.revision > before).await;
    }
    let is_barred = |node: &NodeId| service.view().is_some_and(|view| view.state.is_barred(*node));
    // A partition restarts empty on a node that the repair gives it, and the repair begins when the lost nodes are barred.
    let needs_repair = !restart_empty.is_empty() && !found.gone.iter().all(is_barred);
    if needs_repair || found.partitions.values().any(Option::is_some) {
        let survivors = |now: &Findings| {
            let survivors =
                now.partitions.iter().filter(|(it, _)| found.partitions.contains_key(it));
            let survivors = survivors.filter_map(|(partition, it)| Some((*partition, (*it)?)));
            survivors
                .map(|(partition, it)| (partition, Continuation::Replica(it.replica, it.last)))
                .collect()
        };
        continue_from(service, &found, survivors, deadline).await?;
    }
    if !restart_empty.is_empty() {
        let empty = |now: &Findings| {
            let lost = restart_empty.iter().filter(|it| now.partitions.get(it) == Some(&None));
            lost.map(|partition| (*partition, Continuation::Empty)).collect()
        };
        continue_from(service, &found, empty, deadline).await?;
    }
    Ok(found)
}

/// Orders a recovery until group 0 sees the reason for it. Logs may grow while it waits, so each attempt looks again.
async fn continue_from(
    service: &dyn Service,
    reviewed: &Findings,
    partitions: impl Fn(&Findings) -> Vec<(PartitionId, Continuation)>,
    deadline: Instant,
) -> Result<(), OrderError> {
    let mut wanted = partitions(reviewed);
    loop {
        let before = service.view().map_or(0, |view| view.state.recoveries.len());
        let (id, gone) = (RecoveryId(rand::random()), reviewed.gone.clone());
        let recovery = RecoveryOrder {
            id,
            gone,
            partitions: wanted.clone(),
            voteless: reviewed.voteless.clone(),
            at_ms: 0,
        };
        match order(service, recovery.command(reviewed.view.state.level), deadline).await {
            // Whoever leads group 0 has yet to notice which nodes live, and which do not.
            Err(OrderError::Cluster(
                ClusterRefusal::NotDown { .. }
                | ClusterRefusal::StillNeeded { .. }
                | ClusterRefusal::NoSuchReplica { .. },
            )) if Instant::now() + SETTLE_POLL < deadline => sleep(SETTLE_POLL).await,
            Err(error) => return Err(error),
            Ok(_) => {
                shown(service, |state| state.recoveries.len() > before).await;
                return Ok(());
            }
        }
        let now = partitions(&find(service, deadline).await?);
        if now.len() != wanted.len() {
            return Err(OrderError::Malformed {
                reason: "nodes came or went during the recovery: run `kvctl recover` again"
                    .to_owned(),
            });
        }
        wanted = now;
    }
}

#[cfg(test)]
mod tests {
    use kvcore::cluster::{ClusterCommand, ClusterOutcome, Health, apply};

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
            recover(&service, &[name("n2"), name("n3")], &BTreeSet::new(), Instant::now())
                .await
                .unwrap_err();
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
