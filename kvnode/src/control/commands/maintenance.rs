//! Starts and ends the maintenance of a node.

use std::time::{Duration, Instant};

use kvadmin::commands::staging::resolve_name;
use kvadmin::commands::{CommandRejection, plan_cancelled_by_maintenance};
use kvadmin::view::View;
use kvcore::cluster::ClusterCommand;
use kvcore::decisions::maintenance;
use kvcore::report::RaftRole;
use placement::{NodeId, NodeName};
use tokio::time::sleep;

use super::CommandError;
use super::membership::{VISIBLE_TIMEOUT, current_view, newest_view, submit, wait_until_visible};
use crate::control::survey;
use crate::service::AdminService;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceChange {
    On,
    /// Like `On`, unless the node is already in maintenance.
    ExclusiveOn,
    /// Like `On`, even if the cluster needs the node.
    ForcedOn,
    Off,
}

/// Turns maintenance mode, which keeps leaderships off a node, on or off. Returns how many groups
/// the node still leads after waiting for the transfers.
pub async fn set_maintenance(
    service: &dyn AdminService,
    name: &NodeName,
    change: MaintenanceChange,
    deadline: Instant,
) -> Result<u32, CommandError> {
    let view = current_view(service).await?;
    let node = resolve_name(&view, name)?;
    let on = change != MaintenanceChange::Off;
    if matches!(change, MaintenanceChange::On | MaintenanceChange::ExclusiveOn) {
        begin(service, &view, name, change == MaintenanceChange::ExclusiveOn, deadline).await?;
    } else {
        submit(service, ClusterCommand::SetMaintenance { node, on }, deadline).await?;
    }
    wait_until_visible(service, |state| state.maintenance.contains(&node) == on).await;
    if on {
        cancel_eviction(service, node, deadline).await?;
    }

    loop {
        let reports = survey::reports(service, deadline).await;
        let replicas = reports.get(&node).map_or(&[][..], |report| &report.replicas);
        let led = replicas.iter().filter(|replica| replica.raft.role == RaftRole::Leader).count();
        if !on || led == 0 || Instant::now() + POLL_INTERVAL >= deadline {
            return Ok(u32::try_from(led).unwrap_or(u32::MAX));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Cancels the unpublished plan that would evict a node in maintenance.
async fn cancel_eviction(
    service: &dyn AdminService,
    node: NodeId,
    deadline: Instant,
) -> Result<(), CommandError> {
    let view = current_view(service).await?;
    let Some(plan) = plan_cancelled_by_maintenance(&view, node) else { return Ok(()) };

    submit(service, ClusterCommand::Cancel { plan, at_ms: view.wall_ms() }, deadline).await?;
    wait_until_visible(service, |state| state.plan(plan).is_none_or(|it| !it.is_moving())).await;
    Ok(())
}

async fn begin(
    service: &dyn AdminService,
    view: &View,
    name: &NodeName,
    is_exclusive: bool,
    deadline: Instant,
) -> Result<(), CommandError> {
    let node = resolve_name(view, name)?;

    wait_until_not_needed(service, name, node, deadline).await?;
    let newest = newest_view(service).await?;
    if !newest.state.is_down(node) {
        newest.state.check_maintenance(node)?;
    }

    submit(service, ClusterCommand::BeginMaintenance { node, is_exclusive }, deadline).await?;
    Ok(())
}

/// Waits briefly until no partition needs `node` for its majority. Another node may be just
/// returning from a restart.
async fn wait_until_not_needed(
    service: &dyn AdminService,
    name: &NodeName,
    node: NodeId,
    deadline: Instant,
) -> Result<(), CommandError> {
    let until = Instant::now() + VISIBLE_TIMEOUT;
    let reports = || survey::reports(service, deadline);
    let mut first = reports().await;
    let mut latest = first.clone();
    loop {
        let view = newest_view(service).await?;
        match maintenance::check(&view.state, node, &first, &latest) {
            Ok(()) => return Ok(()),
            Err(why) if Instant::now() >= until => {
                return Err(CommandRejection::Needed { name: name.clone(), why }.into());
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
        latest = reports().await;
        // A node that did not respond at first may report later commits.
        for (node, report) in &latest {
            first.entry(*node).or_insert_with(|| report.clone());
        }
    }
}
