//! `kvctl node`: the nodes, and one of them in full.

use std::time::{Duration, Instant};

use comfy_table::Cell;
use kvapi::upkeep::{MAINTENANCE_PATH, MaintenanceAnswer, MaintenanceRequest};
use kvapi::{ClusterStatus, NodeCondition, NodeInfo, NodeStatus};
use placement::NodeName;

use crate::commands::plan::bytes;
use crate::commands::status::{find_node, health_cell, stage_name};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::parse_duration;
use crate::output::{self, Format};

const WAIT_POLL: Duration = Duration::from_millis(500);

/// Arguments of `node`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the nodes, with the replicas that the ring assigns to them.
    Ls,
    /// Show one node in detail.
    Show {
        /// Name of the node.
        name: String,
    },
    /// Turn maintenance mode on or off. A node in maintenance hands over its leaderships, for
    /// example before a restart.
    Maintenance {
        /// Whether to enter or leave maintenance mode.
        switch: Switch,
        /// Name of the node.
        name: NodeName,
    },
    /// Wait until a node is up and its replicas have caught up, so that the next node can be restarted.
    Wait {
        /// Name of the node.
        name: NodeName,
        /// Give up with exit code 1 after this long, such as 10m [default: wait indefinitely].
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        max_wait: Option<Duration>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Switch {
    /// Move leaderships to other nodes where possible.
    On,
    /// Let the node lead partitions again.
    Off,
}

/// Runs the command.
pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match args.command {
        Command::Ls => list(globals).await,
        Command::Show { name } => show(globals, &name).await,
        Command::Maintenance { switch, name } => {
            maintain(globals, name, switch == Switch::On).await
        }
        Command::Wait { name, max_wait } => wait(globals, &name, max_wait).await,
    }
}

async fn list(globals: &Globals) -> Result<(), Failure> {
    let status = globals.client().status().await?;
    if globals.output == Format::Json {
        return output::json(&status.nodes);
    }
    let columns =
        ["node", "zone", "health", "state", "client", "replicas", "primaries", "weight", "peer"];
    let rows = status.nodes.iter().map(|node| {
        vec![
            Cell::new(node.name.as_str()),
            Cell::new(node.zone.as_str()),
            health_cell(&status, node),
            Cell::new(node.state_name()),
            Cell::new(&node.client_address),
            Cell::new(node.replicas),
            Cell::new(node.primaries),
            Cell::new(node.weight),
            Cell::new(&node.peer_address),
        ]
    });
    output::text(&globals.table(&columns, rows.collect()))
}

async fn show(globals: &Globals, name: &str) -> Result<(), Failure> {
    let status = globals.client().status().await?;
    let node = find_node(&status, name)?;
    let Some(info) = &node.info else {
        let message = format!("{name} at {} is not responding", node.peer_address);
        return Err(Failure::new(Exit::Unreachable, message).with_hint("kvctl status"));
    };
    match globals.output {
        Format::Json => output::json(info),
        Format::Table => output::text(&in_words(info)),
    }
}

async fn maintain(globals: &Globals, node: NodeName, on: bool) -> Result<(), Failure> {
    let request = MaintenanceRequest { node: node.clone(), on };
    let answer: MaintenanceAnswer = globals.client().order(MAINTENANCE_PATH, &request).await?;
    if globals.output == Format::Json {
        return output::json(&answer);
    }
    match (on, answer.leaders) {
        (true, 0) => output::text(&format!("{node} is in maintenance and leads no partitions\n")),
        (true, led) => {
            let led = output::count(led, "partition");
            let message = format!(
                "{node} is in maintenance, but no other node can lead {led}: do not stop it"
            );
            Err(Failure::new(Exit::CheckFailed, message).with_hint("kvctl status"))
        }
        (false, _) => output::text(&format!("{node} is no longer in maintenance\n")),
    }
}

async fn wait(globals: &Globals, name: &NodeName, limit: Option<Duration>) -> Result<(), Failure> {
    let (client, began, mut told) = (globals.client(), Instant::now(), String::new());
    loop {
        let obstacle = match client.status().await.map_err(Failure::from) {
            Ok(status) => {
                let node = find_node(&status, name.as_str())?;
                match obstacle(&status, node) {
                    Some(obstacle) => obstacle,
                    None if globals.output == Format::Json => return output::json(node),
                    None => return output::text(&format!("{name} is up and has caught up\n")),
                }
            }
            // The node that restarts may be the only endpoint.
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
                "no endpoint responds".to_owned()
            }
            Err(failure) => return Err(failure),
        };
        if limit.is_some_and(|limit| began.elapsed() >= limit) {
            let message = format!("gave up waiting for {name}: {obstacle}");
            return Err(Failure::new(Exit::CheckFailed, message).with_hint("kvctl status"));
        }
        if obstacle != told {
            output::note(&format!("waiting: {obstacle}"));
            told = obstacle;
        }
        tokio::time::sleep(WAIT_POLL).await;
    }
}

/// Why a node does not count as redundancy yet.
fn obstacle(status: &ClusterStatus, node: &NodeStatus) -> Option<String> {
    let (name, availability) = (&node.name, &status.availability);
    let leaderless = availability.partitions_without_leader;
    Some(match (status.condition_of(node), availability.nodes_behind.get(name)) {
        (NodeCondition::Down, _) => format!("{name} is down"),
        (NodeCondition::Suspect, _) => format!("{name} is missing heartbeats"),
        (NodeCondition::DiskFull, _) => format!("the disk of {name} is full"),
        (NodeCondition::Up, Some(behind)) => {
            format!("{name} is behind in {}", output::count(*behind, "partition"))
        }
        // Without a leader, nobody knows how far behind a replica is.
        (NodeCondition::Up, None) if leaderless > 0 => {
            format!("no leader in {}", output::count(leaderless, "partition"))
        }
        (NodeCondition::Up, None)
            if node.info.as_ref().is_some_and(|it| it.replicas_not_ready > 0) =>
        {
            format!("{name} is not ready yet")
        }
        (NodeCondition::Up, None) => return None,
    })
}

fn in_words(info: &NodeInfo) -> String {
    let cluster = info.cluster_id.as_deref().unwrap_or("none");
    let disk = if info.disk_ok { "ok" } else { "not ok: the last disk probe failed or timed out" };
    let mut text = format!(
        "node         {name} ({id})\n\
         cluster      {cluster}\n\
         zone         {zone}, weight {weight}\n\
         addresses    client {client}, peer {peer}\n\
         stage        {stage}\n\
         view         epoch {epoch}, revision {revision}, confirmed {age} ms ago\n\
         partitions   {partitions} replicas, {leaders} leaders\n\
         disk         {disk}; {data} of data, {log} of logs, {free} of {total} free\n\
         version      {version}\n",
        name = info.name,
        id = info.id,
        zone = info.zone,
        weight = info.weight,
        client = info.client_address,
        peer = info.peer_address,
        stage = stage_name(info.stage),
        epoch = info.epoch,
        revision = info.view_revision,
        age = info.view_age_ms,
        partitions = info.partitions,
        leaders = info.leaders,
        data = bytes(info.data_bytes),
        log = bytes(info.log_bytes),
        free = bytes(info.disk_available),
        total = bytes(info.disk_total),
        version = info.version,
    );
    for alarm in &info.alarms {
        text.push_str(&format!("alarm        {}: {}\n", alarm.code, alarm.detail));
    }
    text
}
