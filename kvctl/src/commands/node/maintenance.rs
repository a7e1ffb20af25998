//! `kvctl node maintenance`.

use kvadmin::status::phrases::has_alarm;
use kvapi::ClusterStatus;
use kvapi::alarms::AlarmKind;
use kvapi::upkeep::{MAINTENANCE_PATH, MaintenanceAnswer, MaintenanceRequest};
use placement::NodeName;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
pub struct Rules {
    /// Turn maintenance mode on even if stopping the node would make partitions unavailable.
    #[arg(long)]
    force: bool,
    /// Fail if the node is already in maintenance, so that two copies of a script cannot both continue.
    #[arg(long, conflicts_with = "force")]
    exclusive: bool,
}

pub async fn set(
    globals: &Globals,
    request: MaintenanceRequest,
    Rules { force, exclusive }: Rules,
) -> Result<(), Failure> {
    let client = globals.client();
    let before = client.status().await?;
    let query = match (force, exclusive) {
        (true, _) => "?force=true",
        (_, true) => "?exclusive=true",
        _ => "",
    };
    let path = format!("{MAINTENANCE_PATH}{query}");
    if exclusive && request.on && before.maintenance.contains(&request.node) {
        let message = format!(
            "{} is already in maintenance, so somebody else may be about to stop it",
            request.node
        );
        return Err(Failure::new(Exit::Conflict, message)
            .with_hint("`kvctl events` shows who started the maintenance"));
    }
    let response: MaintenanceAnswer = client.order(&path, &request).await?;

    warnings(&before, &request).iter().for_each(|it| output::note(&format!("warning: {it}")));
    // The command has waited for replicas that were catching up, so the earlier status may be outdated.
    if request.on
        && before.availability.stopped_by_node.contains_key(&request.node)
        && let Some(warning) =
            outage_warning(client.status().await.as_ref().unwrap_or(&before), &request.node)
    {
        output::note(&format!("warning: {warning}"));
    }

    if globals.output == Format::Json {
        return output::json(&response);
    }
    let MaintenanceRequest { node, on } = request;
    match (on, output::count(response.leaders, "partition")) {
        (false, _) if !before.maintenance.contains(&node) => {
            output::text(&format!("{node} is not in maintenance\n"))
        }
        (false, _) => output::text(&format!("{node} is no longer in maintenance\n")),
        _ if response.leaders == 0 => {
            output::text(&format!("{node} is in maintenance and leads no partitions\n"))
        }
        (true, led) if force => {
            output::text(&format!("{node} is in maintenance, and still leads {led}\n"))
        }
        (true, led) => {
            let message = format!(
                "{node} is in maintenance, but no other node can lead {led}: do not stop it"
            );
            Err(Failure::new(Exit::CheckFailed, message).with_hint("kvctl status"))
        }
    }
}

fn outage_warning(status: &ClusterStatus, node: &NodeName) -> Option<String> {
    let partitions = output::count(*status.availability.stopped_by_node.get(node)?, "partition");
    Some(format!(
        "{partitions} will be unavailable while {node} is stopped, because no majority remains without it"
    ))
}

fn warnings(
    before: &ClusterStatus,
    MaintenanceRequest { node, on }: &MaintenanceRequest,
) -> Vec<String> {
    let others = before.nodes.iter().map(|it| &it.name).filter(|it| *it != node);
    let mut warnings: Vec<String> = others
        .filter(|it| *on && has_alarm(before, it, AlarmKind::NodeDegraded))
        .map(|sick| {
            format!("{sick} is degraded, so requests may be slow while {node} is in maintenance")
        })
        .collect();

    let voters = &before.group0.voters;
    let running: Vec<_> =
        voters.iter().filter(|it| !before.availability.nodes_down.contains(it)).collect();
    if *on
        && running.contains(&node)
        && running.len() < voters.len()
        && running.len() == voters.len() / 2 + 1
    {
        warnings.push(format!(
            "the membership service needs {node} for its majority, because other voters are down: while {node} is \
             stopped, no plan or repair can run"
        ));
    }

    warnings.extend(match (on, before.maintenance.contains(node)) {
        (true, true) => Some(format!(
            "{node} was already in maintenance: `kvctl events --node {node}` shows who started it"
        )),
        (false, false) => before
            .maintenance
            .first()
            .map(|other| format!("{node} was not in maintenance, but {other} is")),
        (false, true) if before.availability.nodes_down.contains(node) => {
            Some(format!("{node} is down, and is no longer protected from eviction"))
        }
        _ => None,
    });
    warnings
}
