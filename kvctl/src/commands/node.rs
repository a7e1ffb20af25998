//! `kvctl node`: lists and inspects nodes, and controls maintenance mode.

mod maintenance;
mod wait;

use std::time::Duration;

use comfy_table::Cell;
use kvapi::NodeInfo;
use kvapi::upkeep::MaintenanceRequest;
use placement::NodeName;

use crate::commands::plan::bytes;
use crate::commands::status::{find_node, health_cell, stage_name};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::parse_duration;
use crate::output::{self, Format};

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
        #[command(flatten)]
        rules: maintenance::Rules,
    },
    /// Wait until a node is up and its replicas have caught up, so that the next node can be
    /// restarted.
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

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match args.command {
        Command::Ls => list(globals).await,
        Command::Show { name } => show(globals, &name).await,
        Command::Maintenance { switch, name, rules } => {
            maintenance::set(
                globals,
                MaintenanceRequest { node: name, on: switch == Switch::On },
                rules,
            )
            .await
        }
        Command::Wait { name, max_wait } => wait::wait(globals, &name, max_wait).await,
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
            Cell::new(node.replicas_held()),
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
        Format::Table => output::text(&describe(info)),
    }
}

fn describe(info: &NodeInfo) -> String {
    let cluster = info.cluster_id.as_deref().unwrap_or("none");
    let disk = if info.disk_ok { "ok" } else { "below its reserve" };
    let used = info.disk_used_percent().map(|percent| format!(" ({percent}% used)"));

    let mut text = format!(
        "node         {name} ({id})\n\
         cluster      {cluster}\n\
         zone         {zone}, weight {weight}\n\
         addresses    client {client}, peer {peer}\n\
         stage        {stage}\n\
         view         epoch {epoch}, revision {revision}, confirmed {age} ms ago\n\
         partitions   {partitions} replicas, {leaders} leaders\n\
         disk         {disk}; {data} of data, {log} of logs, {free} of {total} free{used}\n\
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
        used = used.unwrap_or_default(),
        version = info.version,
    );

    for alarm in &info.alarms {
        text.push_str(&format!("alarm        {}: {}\n", alarm.code, alarm.detail));
    }
    text
}
