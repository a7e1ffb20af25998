//! Lists the keys that no running replica can read, and discards them at an operator's command.

use std::collections::BTreeSet;
use std::time::Instant;

use kvadmin::commands::CommandRejection;
use kvadmin::status::plans::name_of;
use kvadmin::status::words::all_of;
use kvapi::scrub::{UnreadableData, UnreadablePartition};
use kvcore::cluster::{ClusterCommand, RecoveryId, RecoveryProposal};
use kvcore::decisions::unreadable::{AbsentHolders, absent_holders, stuck_partitions};
use kvcore::rebuild::Discard;
use kvcore::report::RaftReport;
use placement::PartitionId;

use super::commands::{CommandError, newest_view, submit};
use super::survey;
use crate::service::AdminService;

/// Returns the unreadable ranges of all partitions.
///
/// # Errors
/// Fails before the bootstrap.
pub async fn list(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<UnreadableData, CommandError> {
    newest_view(service).await?;
    let reports = survey::reports(service, deadline).await;
    let stuck = stuck_partitions(&reports).into_iter();
    let describe = |(partition, (_, raft)): (_, (_, &RaftReport))| {
        UnreadablePartition::new(partition, raft.unreadable.clone())
    };
    Ok(UnreadableData::new(stuck.map(describe).collect()))
}

/// Makes a partition's most advanced replica discard its unreadable ranges, and returns them. That
/// replica checks again that no other replica could still supply them.
///
/// # Errors
/// [`CommandRejection::Malformed`] if the partition has no such range, or a node with a replica is down.
pub async fn discard(
    service: &dyn AdminService,
    partition: PartitionId,
    deadline: Instant,
) -> Result<UnreadableData, CommandError> {
    let view = newest_view(service).await?;
    let reports = survey::reports(service, deadline).await;
    let Some((node, raft)) = stuck_partitions(&reports).remove(&partition) else {
        let reason = format!("partition {partition} has no keys that are known to be unreadable");
        return Err(CommandRejection::Malformed { reason }.into());
    };

    let AbsentHolders { awaited, lost } = absent_holders(&view.state, &reports, (partition, raft));
    if !awaited.is_empty() {
        let names = all_of(awaited.iter().map(|node| name_of(&view, *node)));
        let reason = format!(
            "{names} may still have the unreadable keys of partition {partition}: restart or replace \
             {names} first"
        );
        return Err(CommandRejection::Malformed { reason }.into());
    }

    // A node that returned with the rows would differ from the others.
    if !lost.iter().all(|node| view.state.is_evicted(*node)) {
        let eviction = RecoveryProposal {
            id: RecoveryId(rand::random()),
            lost_nodes: lost.clone(),
            partitions: Vec::new(),
            non_voting: BTreeSet::new(),
            at_ms: 0,
        };
        submit(service, ClusterCommand::RecoverPartitions(eviction), deadline).await?;
    }

    let discard = Discard { partition, evicted: lost.into_iter().collect() };
    service.discard_unreadable(node, discard, deadline).await?;
    Ok(UnreadableData::new(vec![UnreadablePartition::new(partition, raft.unreadable.clone())]))
}
