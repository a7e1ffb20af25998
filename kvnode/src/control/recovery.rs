//! Recovers groups that have lost their majority. The decisions are in
//! [`kvcore::decisions::recovery`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join;
use kvadmin::commands::CommandRejection;
use kvadmin::status::plans::{name_of, plain_name};
use kvadmin::view::View;
use kvcore::cluster::{
    ClusterCommand, ClusterRejection, Continuation, RecoveryId, RecoveryProposal,
};
use kvcore::decisions::recovery::{Findings, findings, witness};
use kvcore::health::Stall;
use placement::{NodeId, NodeName, PartitionId};
use tokio::time::sleep;

use super::commands::{CommandError, newest_view, submit, wait_until_visible};
use crate::control::survey;
use crate::service::AdminService;

/// Pause before a recovery is retried, while failure detection catches up.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Collects reports from all nodes, and finds the groups that have no majority.
///
/// # Errors
/// Fails before the bootstrap, or if another node still reaches a missing node.
pub async fn find(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<(Arc<View>, Findings), CommandError> {
    loop {
        let view = newest_view(service).await?;
        let reports = survey::reports(service, deadline);
        let (mut reports, mut at_seeds) = join(reports, service.nodes_at_seeds()).await;
        at_seeds.retain(|node| !view.state.is_evicted(*node));
        reports.retain(|node, _| !view.state.is_evicted(*node));

        let found = findings(&view.state, &reports);
        let name = |node| name_of(&view, node);

        // Its replicas may have newer writes than its report shows.
        let blocked = reports.iter().find(|(_, it)| it.stall() == Some(Stall::Core));
        if let Some((node, _)) = blocked.filter(|_| !found.lost_nodes.is_empty()) {
            return Err(CommandRejection::Stale(format!(
                "{} is stalled, and must be restarted or stopped",
                name(*node)
            ))
            .into());
        }

        let reached = |node: &NodeId| match at_seeds.contains(node) {
            // The node has a new address, and the connections have not followed yet.
            true => Some((name(*node), service.node_name().to_string())),
            false => Some((name(*node), name(witness(&view.state, &reports, *node)?))),
        };
        let Some((node, witness)) = found.lost_nodes.iter().find_map(reached) else {
            return Ok((view, found));
        };

        if Instant::now() + RETRY_PAUSE + survey::TIMEOUT >= deadline {
            return Err(CommandRejection::StillReached { node, witness }.into());
        }
        // The node may have died just now.
        sleep(RETRY_PAUSE).await;
    }
}

/// Returns the names by which an operator confirms the lost nodes. An evicted node whose name has passed
/// to another node is left out.
pub fn lost_names(view: &View, found: &Findings) -> BTreeSet<String> {
    let name = |node: &NodeId| {
        let Some(name) = plain_name(view, *node) else { return Some(node.to_string()) };
        let holder = view.state.node_named(name).map(|record| record.registration.id);
        let has_passed = view.state.is_evicted(*node) && holder.is_some_and(|it| it != *node);
        (!has_passed).then(|| name.to_string())
    };
    found.lost_nodes.iter().filter_map(name).collect()
}

/// Recovers every group without a majority from its surviving replicas, provided that exactly
/// `lost_nodes` are missing. Of the partitions with no surviving replica, those in `restart_empty`
/// restart without keys.
///
/// # Errors
/// Groups that were recovered before the error stay recovered, and the command can be repeated.
pub async fn recover(
    service: &dyn AdminService,
    lost_nodes: &[NodeName],
    restart_empty: &BTreeSet<PartitionId>,
    deadline: Instant,
) -> Result<(Arc<View>, Findings), CommandError> {
    let (view, found) = find(service, deadline).await?;

    let missing = lost_names(&view, &found);
    if missing != lost_nodes.iter().map(ToString::to_string).collect() {
        return Err(
            CommandRejection::LostNodesChanged { lost: missing.into_iter().collect() }.into()
        );
    }

    if let Some(partition) = restart_empty.iter().find(|it| found.partitions.get(it) != Some(&None))
    {
        let reason =
            format!("partition {partition} is not a lost partition, so it is not restarted empty");
        return Err(CommandRejection::Malformed { reason }.into());
    }

    if let Some(node) = found.group0 {
        let before = view.state.revision;
        service.recover_group0(node, found.lost_nodes.clone(), deadline).await?;
        wait_until_visible(service, |state| state.revision > before).await;
    }

    let is_evicted =
        |node: &NodeId| service.view().is_some_and(|view| view.state.is_evicted(*node));
    // A partition restarts empty on a node that the repair assigns, and the repair begins once the
    // lost nodes are evicted.
    let needs_repair = !restart_empty.is_empty() && !found.lost_nodes.iter().all(is_evicted);
    if needs_repair || found.partitions.values().any(Option::is_some) {
        let survivors = |now: &Findings| {
            let is_reviewed = |partition| found.partitions.contains_key(&partition);
            now.continuations()
                .filter(|(it, from)| is_reviewed(*it) && *from != Continuation::Empty)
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

    Ok((view, found))
}

/// Submits a recovery, and retries until group 0 agrees that it is needed. Logs may grow in the
/// meantime, so each attempt collects fresh reports.
async fn continue_from(
    service: &dyn AdminService,
    reviewed: &Findings,
    partitions: impl Fn(&Findings) -> Vec<(PartitionId, Continuation)>,
    deadline: Instant,
) -> Result<(), CommandError> {
    let mut wanted = partitions(reviewed);
    loop {
        let before = service.view().map_or(0, |view| view.state.recoveries.len());
        let id = RecoveryId(rand::random());
        let lost_nodes = reviewed.lost_nodes.clone();
        let recovery = RecoveryProposal {
            id,
            lost_nodes,
            partitions: wanted.clone(),
            non_voting: reviewed.non_voting.clone(),
            at_ms: 0,
        };

        let command = ClusterCommand::RecoverPartitions(recovery);
        let rejection = match submit(service, command, deadline).await {
            // Group 0's leader has not detected yet which nodes are up and which are down.
            Err(CommandError::Rejected(CommandRejection::Cluster(
                rejection @ (ClusterRejection::NotDown { .. }
                | ClusterRejection::StillNeeded { .. }
                | ClusterRejection::NoSuchReplica { .. }),
            ))) if Instant::now() + RETRY_PAUSE < deadline => rejection,
            Err(error) => return Err(error),
            Ok(_) => {
                wait_until_visible(service, |state| state.recoveries.len() > before).await;
                return Ok(());
            }
        };

        sleep(RETRY_PAUSE).await;
        let now = partitions(&find(service, deadline).await?.1);
        // The reports can take the rest of the time. A command sent now would be applied, but
        // reported as unknown.
        if Instant::now() >= deadline {
            return Err(rejection.into());
        }

        if now.len() != wanted.len() {
            return Err(CommandRejection::Malformed {
                reason: "nodes came or went during the recovery: run `kvctl recover` again"
                    .to_owned(),
            }
            .into());
        }
        wanted = now;
    }
}

#[cfg(test)]
mod tests {
    use kvadmin::test_cluster::{first_view, name, reports};

    use super::*;
    use crate::http::tests::fake::FakeNode;

    #[tokio::test]
    async fn a_node_that_a_peer_still_reaches_is_not_evicted() {
        let service = FakeNode::bootstrapped();
        let view = first_view();
        let mut reports = reports(&view, &[2, 3]);
        for report in reports.values_mut() {
            report.epoch = view.epoch();
            report.unreachable.remove(&NodeId::from_u128(3));
        }
        *service.reports.lock().unwrap() = reports;
        let rejection =
            recover(&service, &[name("n2"), name("n3")], &BTreeSet::new(), Instant::now())
                .await
                .unwrap_err();
        assert!(rejection.to_string().starts_with("n3 is still connected to n1"), "{rejection}");
        let Err(error) = find(&service, Instant::now()).await else {
            panic!("n3 was proposed for eviction")
        };
        assert!(
            matches!(error, CommandError::Rejected(CommandRejection::StillReached { .. })),
            "{error}"
        );
    }

    #[tokio::test]
    async fn the_outdated_report_of_a_blocked_survivor_is_not_used() {
        let service = FakeNode::bootstrapped();
        let mut reports = reports(&first_view(), &[2, 3]);
        let sickness = Some(kvcore::health::Sickness::Stalled(Stall::Core));
        reports.values_mut().for_each(|report| report.sickness = sickness);
        *service.reports.lock().unwrap() = reports;
        let rejection = find(&service, Instant::now()).await.unwrap_err();
        assert!(rejection.to_string().starts_with("n1 is stalled"), "{rejection}");
    }

    #[tokio::test]
    async fn a_node_that_responds_as_a_seed_is_not_evicted() {
        let mut service = FakeNode::bootstrapped();
        let view = first_view();
        let mut reports = reports(&view, &[2, 3]);
        for report in reports.values_mut() {
            report.unreachable = [2, 3].map(|it| (NodeId::from_u128(it), String::new())).into();
        }
        *service.reports.lock().unwrap() = reports;
        assert_eq!(find(&service, Instant::now()).await.unwrap().1.lost_nodes.len(), 2);
        service.at_seeds.insert(NodeId::from_u128(3));
        let rejection = find(&service, Instant::now()).await.unwrap_err();
        assert!(rejection.to_string().starts_with("n3 is still connected to n1"), "{rejection}");
    }
}
