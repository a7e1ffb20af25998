//! Scrub commands: compare all replicas, and replace the replicas that an operator names.
//!
//! The core rebuilds the replicas that a majority outvotes. Without a majority, the operator chooses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::commands::CommandRejection;
use kvadmin::commands::staging::resolve_name;
use kvadmin::status::plans::name_of;
use kvadmin::status::words::all_of;
use kvadmin::view::View;
use kvapi::scrub::{PartitionDifference, ScrubStatus};
use kvcore::cluster::ClusterCommand;
use kvcore::decisions::survey::Survey;
use kvcore::partition::Difference;
use kvcore::report::{RaftReport, RaftRole, Reports};
use placement::{NodeId, NodeName, PartitionId};

use super::commands::{CommandError, newest_view, submit, wait_until_visible};
use crate::control::survey;
use crate::service::AdminService;

/// The placeholder for the differing range of a replica that was set aside.
const SET_ASIDE: &str = "the last row has another history";
const RETRY_ADVICE: &str = "If a node has just started, try again in a few seconds";

/// Returns when all replicas were last compared, and how they differ.
///
/// # Errors
/// Fails before the bootstrap.
pub async fn status(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<ScrubStatus, CommandError> {
    let (view, reports) = view_and_reports(service, deadline).await?;
    Ok(describe(&view, &reports))
}

/// Starts a scrub. Returns once group 0 has recorded the command.
pub async fn start(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<ScrubStatus, CommandError> {
    let before = newest_view(service).await?.state.scrub_requested_ms;
    submit(service, ClusterCommand::Scrub { at_ms: 0 }, deadline).await?;
    wait_until_visible(service, |state| state.scrub_requested_ms > before).await;
    status(service, deadline).await
}

/// Replaces the divergent replicas on the named nodes with data from the other replicas. Returns
/// the affected partitions.
///
/// # Errors
/// [`CommandRejection::Malformed`] if the nodes have no divergent replica, or if no other replica would
/// be left.
pub async fn repair(
    service: &dyn AdminService,
    names: &[NodeName],
    deadline: Instant,
) -> Result<Vec<PartitionId>, CommandError> {
    let (view, reports) = view_and_reports(service, deadline).await?;
    let wrong = names.iter().map(|name| resolve_name(&view, name));
    let wrong = wrong.collect::<Result<BTreeSet<NodeId>, _>>()?;
    let wanted = replicas_to_replace(&view, &reports, &wrong)?;
    for (node, partitions) in &wanted {
        service.replace_data(*node, partitions.clone(), deadline).await?;
    }
    Ok(wanted.into_values().flatten().collect::<BTreeSet<_>>().into_iter().collect())
}

async fn view_and_reports(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<(Arc<View>, Reports), CommandError> {
    let view = newest_view(service).await?;
    Ok((view, survey::reports(service, deadline).await))
}

/// Returns the report of each partition's leader. The highest term wins.
fn leaders(reports: &Reports) -> BTreeMap<PartitionId, &RaftReport> {
    let mut leaders: BTreeMap<PartitionId, &RaftReport> = BTreeMap::new();
    let replicas = reports.values().flat_map(|report| &report.replicas);
    for replica in replicas.filter(|replica| replica.raft.role == RaftRole::Leader) {
        let known = leaders.entry(replica.partition).or_insert(&replica.raft);
        if known.term < replica.raft.term {
            *known = &replica.raft;
        }
    }
    leaders
}

/// Lists the partitions whose replicas differ. A replica that was set aside counts as different
/// without a comparison.
fn differences(reports: &Reports) -> impl Iterator<Item = (PartitionId, Difference)> {
    let mut set_aside: BTreeMap<PartitionId, Vec<NodeId>> = BTreeMap::new();
    for (node, report) in reports {
        for replica in report.replicas.iter().filter(|replica| replica.raft.is_set_aside) {
            set_aside.entry(replica.partition).or_default().push(*node);
        }
    }
    leaders(reports).into_iter().filter_map(move |(partition, raft)| {
        let set_aside = set_aside.remove(&partition).map(|aside| {
            let others = raft.voters.iter().filter(|node| !aside.contains(node)).copied().collect();
            Difference {
                range: SET_ASIDE.to_owned(),
                matching: vec![others, aside],
                outvoted: Vec::new(),
            }
        });
        Some((partition, set_aside.or_else(|| raft.difference.clone())?))
    })
}

fn describe(view: &View, reports: &Reports) -> ScrubStatus {
    let requested_ms = view.state.scrub_requested_ms;
    let every = view.state.settings.scrub_every().unwrap_or(Duration::ZERO);
    let partitions = view.ring.partition_bits().count();
    let leaders = leaders(reports);
    let compared_at: Vec<u64> = leaders.values().map(|raft| raft.compared_ms).collect();
    let since = compared_at.iter().filter(|at| **at >= requested_ms.max(1)).count();
    let all_reported = compared_at.len() == partitions as usize;
    let oldest = compared_at.iter().min().copied().filter(|at| all_reported && *at > 0);
    let names = |nodes: &Vec<NodeId>| nodes.iter().map(|node| name_of(view, *node)).collect();
    let differences = differences(reports).map(|(partition, difference)| PartitionDifference {
        partition,
        range: difference.range.clone(),
        alike: difference.matching.iter().map(names).collect(),
        outvoted: names(&difference.outvoted),
        is_current: leaders[&partition].compared_ms >= requested_ms,
    });
    let survey =
        Survey { state: &view.state, reports, is_live: |node| reports.contains_key(&node) };
    ScrubStatus {
        every_ms: u64::try_from(every.as_millis()).unwrap_or(u64::MAX),
        ordered_at: (requested_ms > 0).then_some(requested_ms),
        partitions,
        compared: u32::try_from(since).unwrap_or(u32::MAX),
        incomplete: survey.partitions().under_replicated,
        oldest_at: oldest,
        differences: differences.collect(),
    }
}

/// Returns, for each node in `wrong`, the partitions whose replicas it must replace.
fn replicas_to_replace(
    view: &View,
    reports: &Reports,
    wrong: &BTreeSet<NodeId>,
) -> Result<BTreeMap<NodeId, Vec<PartitionId>>, CommandError> {
    let malformed = |reason| Err(CommandRejection::Malformed { reason }.into());

    let mut wanted: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
    let mut undecided = None;
    for (partition, Difference { matching, range, .. }) in differences(reports) {
        // Replicas that were set aside serve nothing, so they cannot replace the leader's side.
        if range == SET_ASIDE {
            for node in matching.iter().skip(1).flatten().filter(|node| wrong.contains(node)) {
                wanted.entry(*node).or_default().push(partition);
            }
            continue;
        }

        let holders: BTreeSet<NodeId> = matching.iter().flatten().copied().collect();
        if holders.is_empty() {
            // The leader is new, and has not compared the replicas yet.
            continue;
        }

        // A replica stays out of service until it has a snapshot, so an intact one must be left to send it.
        let is_source = |node: &NodeId| {
            let replicas = reports.get(node).into_iter().flat_map(|report| &report.replicas);
            let mut own = replicas.filter(|replica| replica.partition == partition);
            own.any(|replica| !replica.raft.is_damaged && replica.raft.role != RaftRole::Learner)
        };
        if !holders.is_disjoint(wrong) && !holders.difference(wrong).any(is_source) {
            return malformed(format!(
                "no intact, running replica of partition {partition} would be left"
            ));
        }

        // Any of the other replicas may send the snapshot, so they must agree.
        let is_kept = |node: &NodeId| !wrong.contains(node) && is_source(node);
        let versions = matching.iter().filter(|alike| alike.iter().any(is_kept)).count();
        if versions > 1 && !holders.is_disjoint(wrong) {
            let others = holders.iter().filter(|node| is_kept(node));
            undecided = Some((partition, all_of(others.map(|node| name_of(view, *node)))));
            continue;
        }
        for node in holders.intersection(wrong) {
            wanted.entry(*node).or_default().push(partition);
        }
    }

    let group0 =
        || reports.iter().filter_map(|(node, it)| Some((*node, it.cluster_group.as_ref()?)));
    if group0().any(|(_, raft)| raft.role == RaftRole::Leader) {
        for (node, _) in group0().filter(|(node, raft)| raft.is_set_aside && wrong.contains(node)) {
            wanted.entry(node).or_default();
        }
    }

    // Only a node's own report shows its replicas that were set aside.
    let is_unknown = |node: &&NodeId| !reports.contains_key(node) && !wanted.contains_key(node);
    if let Some(silent) = wrong.iter().find(is_unknown) {
        return malformed(format!("{} did not respond. {RETRY_ADVICE}", name_of(view, *silent)));
    }
    if wanted.is_empty() {
        if let Some((partition, others)) = undecided {
            return malformed(format!(
                "the replicas of partition {partition} on {others} differ too: name every faulty node"
            ));
        }
        let names = all_of(wrong.iter().map(|node| name_of(view, *node)));
        return malformed(format!("no divergent replica is known on {names}. {RETRY_ADVICE}"));
    }
    Ok(wanted)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kvadmin::test_cluster::{first_view, reports};

    use super::*;

    #[test]
    fn all_replicas_but_the_last_can_be_replaced() {
        let view = first_view();
        let [one, two, three] = [1, 2, 3].map(NodeId::from_u128);
        let mut reports = reports(&view, &[]);
        for report in reports.values_mut() {
            let matching = vec![vec![one, two], vec![three]];
            report.replicas[0].raft.difference =
                Some(Difference { matching, ..Difference::default() });
        }
        let most = replicas_to_replace(&view, &reports, &[one, two].into()).unwrap();
        assert!(most.into_keys().eq([one, two]));
        let all = replicas_to_replace(&view, &reports, &[one, two, three].into());
        assert_matches!(all, Err(CommandError::Rejected(CommandRejection::Malformed { .. })));
    }

    #[test]
    fn a_replica_that_is_being_replaced_cannot_be_the_last() {
        let view = first_view();
        let [one, two, three] = [1, 2, 3].map(NodeId::from_u128);
        let mut reports = reports(&view, &[]);
        for (node, report) in &mut reports {
            let matching = vec![vec![one, two], vec![three]];
            report.replicas[0].raft.difference =
                Some(Difference { matching, ..Difference::default() });
            report.replicas[0].raft.is_damaged = *node == three;
        }

        let rest = replicas_to_replace(&view, &reports, &[one, two].into());
        assert_matches!(rest, Err(CommandError::Rejected(CommandRejection::Malformed { .. })));
    }

    #[test]
    fn a_node_that_is_down_is_not_reported_as_consistent() {
        let view = first_view();
        let [two, three] = [2, 3].map(NodeId::from_u128);
        let mut reports = reports(&view, &[3]);
        reports.get_mut(&two).unwrap().replicas[0].raft.is_set_aside = true;

        for wrong in [BTreeSet::from([three]), BTreeSet::from([two, three])] {
            assert_matches!(
                replicas_to_replace(&view, &reports, &wrong),
                Err(CommandError::Rejected(CommandRejection::Malformed { reason }))
                    if reason.starts_with("n3 did not respond")
            );
        }
    }
}
