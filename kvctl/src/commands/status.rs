//! `kvctl status`: prints what is unavailable, what is at risk and the next step, followed by the
//! details.

mod watch;

use comfy_table::Cell;
use kvadmin::status::phrases::{
    balance_with_key, catching_up, has_alarm, names, read_only_period, unfinished_upgrade,
    zones_achieved,
};
use kvapi::admin::Usage;
use kvapi::alarms::{ActiveAlarm, AlarmKind, WarningKind};
use kvapi::balance::{BALANCE_PATH, BalanceReport};
use kvapi::changes::Recording;
use kvapi::last_backup::LastBackup;
use kvapi::overview::Overview;
use kvapi::plans::{MoveStage, PlanPhase, PlanSummary};
use kvapi::scrub::UnreadablePartition;
use kvapi::warnings::Warning;
use kvapi::{Alarm, Client, ClusterStatus, NodeCondition, NodeInfo, NodeStage, NodeStatus};
use serde::Serialize;

use crate::commands::plan::bytes;
use crate::commands::scrub::unreadable;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format, entry, unwrapped_entry};
use crate::{overview, survey};

/// Arguments of `status`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Args {
    /// Refresh every second until you press q or Ctrl-C; without a terminal, print the status
    /// whenever it changes.
    #[arg(long, short)]
    watch: bool,
}

/// Returns the overview without the sizes and ages, which change all the time.
fn without_sizes(overview: &Overview) -> Overview {
    let mut stable = Overview::new(overview.cluster.clone(), overview.alarms.clone());
    stable.warnings.clone_from(&overview.warnings);

    for info in stable.cluster.nodes.iter_mut().filter_map(|node| node.info.as_mut()) {
        info.data_bytes = 0;
        info.disk_total = 0;
    }
    stable
}

/// JSON output of `status`.
#[derive(Debug, Serialize)]
struct Document<'a> {
    initialised: bool,
    cluster: Option<&'a ClusterStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<Usage>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_backup: Option<LastBackup>,
    #[serde(skip_serializing_if = "Option::is_none")]
    recording: Option<Recording>,
    alarms: &'a [ActiveAlarm],
    warnings: &'a [Warning],
    #[serde(skip_serializing_if = "Option::is_none")]
    balance: Option<&'a BalanceReport>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    unreadable: &'a [UnreadablePartition],
    /// The nodes at the endpoints, if the cluster is not bootstrapped yet.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    nodes: Vec<Surveyed<'a>>,
    hint: Option<&'a str>,
}

#[derive(Debug, Serialize)]
struct Surveyed<'a> {
    address: &'a str,
    reachable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    info: Option<&'a NodeInfo>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let client = globals.client();
    match overview::fetch(&client, false).await {
        Ok(report) if args.watch => watch::run(globals, client, report).await,
        Ok(report) => print(globals, &report, &unreadable_partitions(&client, &report).await),
        Err(error) if error.is_not_initialised() => show_uninitialised(globals, &client).await,
        Err(error) => Err(error.into()),
    }
}

/// The overview leaves these out, because they contain users' keys.
async fn unreadable_partitions(client: &Client, report: &Overview) -> Vec<UnreadablePartition> {
    let status = &report.cluster;
    let is_damaged = |node: &NodeStatus| has_alarm(status, &node.name, AlarmKind::UnreadableData);
    match status.nodes.iter().any(is_damaged) {
        true => unreadable::fetch(client).await,
        false => Vec::new(),
    }
}

fn print(
    globals: &Globals,
    report: &Overview,
    unreadable: &[UnreadablePartition],
) -> Result<(), Failure> {
    let status = &report.cluster;
    match globals.output {
        Format::Json => output::json(&Document {
            initialised: true,
            cluster: Some(status),
            usage: report.usage,
            last_backup: report.last_backup,
            recording: report.recording,
            alarms: &report.alarms,
            warnings: report.warnings.as_deref().unwrap_or_default(),
            balance: report.balance.as_ref(),
            unreadable,
            nodes: Vec::new(),
            hint: status.hint.as_deref(),
        }),
        Format::Table => {
            let ranges = unreadable.iter().map(|it| entry("unreadable", &unreadable::describe(it)));
            output::text(&[screen(globals, report), ranges.collect()].concat())
        }
    }
}

fn screen(
    globals: &Globals,
    Overview { cluster: status, usage, last_backup, recording, warnings, balance, .. }: &Overview,
) -> String {
    let availability = &status.availability;
    let alarming =
        |label| unwrapped_entry(label, &availability.now).replacen(label, &output::red(label), 1);

    let has_warning = |kind| warnings.iter().flatten().any(|warning| warning.kind() == Some(kind));
    let mut text = match (availability.is_full, status.read_only_until_ms) {
        (true, _) if has_warning(WarningKind::ClusterRetired) => alarming("RETIRED"),
        (true, _) if has_warning(WarningKind::ClusterFilling) => alarming("FILLING"),
        (true, None) => unwrapped_entry("available", &availability.now),
        (true, Some(_)) => alarming("READ-ONLY"),
        (false, _) => alarming("UNAVAILABLE"),
    };
    text.push_str(&unwrapped_entry("at risk", &availability.at_risk));
    text.push_str(&unwrapped_entry("next step", status.hint.as_deref().unwrap_or("none")));
    text.extend(warnings.iter().flatten().map(|warning| entry("warning", &warning.detail)));
    text.push('\n');

    text.push_str(&nodes(globals, status));
    text.push('\n');

    text.extend(usage.map(data_line));
    text.extend(balance.as_ref().map(|it| entry("balance", &balance_with_key(it))));
    text.extend(last_backup.map(backup_line));
    text.extend(recording.and_then(recording_line));
    text.push_str(&cluster_lines(status));
    text.push_str(&plan_lines(status));
    text.extend(redis_line(status));

    let alarm = |alarm: &Alarm| entry("alarm", &format!("{}: {}", alarm.code, alarm.detail));
    text.extend(status.alarms.iter().map(alarm));
    text
}

fn redis_line(status: &ClusterStatus) -> Option<String> {
    if status.redis_rejected.is_empty() {
        return None;
    }

    let counts = status.redis_rejected.iter().map(|(name, count)| format!("{name} ({count})"));
    let counts = counts.collect::<Vec<_>>().join(", ");
    Some(entry("redis", &format!("rejected commands: {counts}; the logs say why")))
}

pub async fn fetch_balance(client: &Client) -> Option<BalanceReport> {
    client.ask(BALANCE_PATH).await.ok()
}

fn backup_line(last: LastBackup) -> String {
    match last.age_ms.zip(last.began_ms) {
        Some((age_ms, began_ms)) => entry(
            "backup",
            &format!("{} old, from {}", kvapi::words::span(age_ms), output::utc(began_ms)),
        ),
        None => entry("backup", "none on record"),
    }
}

fn recording_line(recording: Recording) -> Option<String> {
    let text = format!(
        "changes of {} for an archiver, until {}; `kvctl backup stop-recording` ends that",
        output::count(u64::from(recording.partitions), "partition"),
        output::utc(recording.until_ms?)
    );
    Some(entry("recording", &text))
}

fn nodes(globals: &Globals, status: &ClusterStatus) -> String {
    let columns =
        ["node", "zone", "health", "state", "replicas", "leaders", "data", "disk", "client"];
    let rows = status.nodes.iter().map(|node| {
        let (partitions, leaders) = match &node.info {
            Some(info) => (info.partitions, info.leaders.to_string()),
            None => (node.replicas, "-".to_owned()),
        };
        let data = node.info.as_ref().map(|info| bytes(info.data_bytes));
        let disk =
            node.info.as_ref().and_then(NodeInfo::disk_used_percent).map(|it| format!("{it}%"));
        vec![
            Cell::new(node.name.as_str()),
            Cell::new(node.zone.as_str()),
            health_cell(status, node),
            Cell::new(node.state_name()),
            Cell::new(partitions),
            Cell::new(leaders),
            Cell::new(data.as_deref().unwrap_or("-")),
            Cell::new(disk.as_deref().unwrap_or("-")),
            Cell::new(&node.client_address),
        ]
    });
    globals.table(&columns, rows.collect())
}

fn data_line(usage: Usage) -> String {
    let keys = output::count(usage.keys, "key");
    let size = bytes(usage.bytes);
    let missing = match usage.partitions_missing {
        0 => String::new(),
        missing => format!(", without {}", output::count(missing, "unreachable partition")),
    };
    entry("data", &format!("about {keys} and {size} before replication{missing}"))
}

fn cluster_lines(status: &ClusterStatus) -> String {
    let group0 = &status.group0;
    let leader = group0.leader.as_ref().map_or("none", |name| name.as_str());
    let replicas = describe_replicas(status);

    let maintenance = match status.maintenance.as_slice() {
        [] => String::new(),
        nodes => entry("maintenance", &names(nodes)),
    };
    let read_only = read_only_period(status).map(|it| entry("read-only", &it)).unwrap_or_default();
    let upgrade = unfinished_upgrade(status).map(|it| entry("upgrade", &it)).unwrap_or_default();

    [
        entry("cluster", &status.cluster_id),
        entry("ring", &format!("epoch {}, {} partitions", status.epoch, status.partitions)),
        entry("replicas", &replicas),
        entry("membership", &format!("leader {leader}, voters {}", names(&group0.voters))),
        read_only,
        maintenance,
        upgrade,
    ]
    .concat()
}

fn describe_replicas(status: &ClusterStatus) -> String {
    let zones = zones_achieved(&status.redundancy);
    // With fewer nodes than the replication factor, each node holds one replica of every partition.
    let members = status.nodes.iter().filter(|node| node.replicas > 0).count();
    let wanted = usize::from(status.replication_factor);
    let mut replicas = match members < wanted {
        true => format!("{members} of {wanted} replicas per partition, in {zones}"),
        false => format!("{wanted} replicas per partition, in {zones}"),
    };

    let under = status.availability.partitions_under_replicated;
    if under > 0 {
        replicas.push_str(&format!("; {} under-replicated", output::count(under, "partition")));
        replicas.push_str(&catching_up(status));
    }
    replicas
}

/// Formats the staged changes and the plan in progress.
fn plan_lines(status: &ClusterStatus) -> String {
    let mut text = String::new();
    for change in &status.staged {
        text.push_str(&entry("staged", change));
    }

    let Some(plan) = &status.plan else { return text };
    text.push_str(&entry("plan", &describe_plan(plan)));

    let left = plan.eta_ms.map(|left| format!(", {} left", output::span(left)));
    let left = left.unwrap_or_default();
    if plan.phase == PlanPhase::Moving {
        let done = bytes(plan.bytes_done);
        let all = bytes(plan.bytes_total);
        text.push_str(&entry("copied", &format!("{done} of {all}{left}")));
    }

    let unverified = plan.signals.map_or(0, |signals| signals.unverified);
    if plan.phase == PlanPhase::Published && unverified > 0 {
        let moves = output::count(unverified, "move");
        text.push_str(&entry("verifying", &format!("{moves} after the cut-over{left}")));
    }

    if let Some(at) = plan.grace_ends_at {
        text.push_str(&entry("grace ends", &output::utc(at)));
    }
    text
}

/// Describes a plan's purpose, its phase, and how many moves are in each stage.
fn describe_plan(plan: &PlanSummary) -> String {
    let what = if plan.changes.is_empty() { plan.kind.clone() } else { plan.changes.join(", ") };
    let paused = if plan.paused { ", paused" } else { "" };
    let phase = match plan.phase {
        PlanPhase::Published if plan.stages.contains_key(&MoveStage::Swapping) => {
            "taking effect".to_owned()
        }
        PlanPhase::Published => "new ring published".to_owned(),
        phase => phase.to_string(),
    };

    let describe = |(stage, count): (&MoveStage, &u32)| match stage {
        MoveStage::Blocked => format!("{count} blocked (see `kvctl migrate why`)"),
        _ => format!("{count} {stage}"),
    };
    let stages: Vec<String> = plan.stages.iter().map(describe).collect();
    let stages = if stages.is_empty() { "none".to_owned() } else { stages.join(", ") };

    format!("{} ({what}), {phase}{paused}; moves: {stages}", plan.id)
}

/// Returns a node's health as a table cell, highlighted unless the node is up.
pub fn health_cell(status: &ClusterStatus, node: &NodeStatus) -> Cell {
    match status.condition_of(node) {
        NodeCondition::Up => Cell::new("up"),
        NodeCondition::Suspect => output::alarming("suspect"),
        NodeCondition::DiskFull => output::alarming("disk full"),
        NodeCondition::Down => output::alarming("down"),
    }
}

async fn show_uninitialised(globals: &Globals, client: &Client) -> Result<(), Failure> {
    let addresses: Vec<String> =
        client.endpoints().iter().map(|endpoint| endpoint.authority().to_string()).collect();
    let responses = survey::query_all(globals, &addresses).await;
    let problems = survey::seed_problems(globals).await;

    let warnings: Vec<Warning> =
        problems.iter().map(|(problem, _)| Warning::new("seeds", problem.detail.clone())).collect();
    let seed_hint = problems.into_iter().find_map(|(problem, _)| problem.hint);
    let hint = seed_hint.unwrap_or_else(|| init_advice(globals, client, &addresses, &responses));

    if globals.output == Format::Json {
        let nodes = addresses.iter().zip(&responses).map(|(address, it)| surveyed(address, it));
        let nodes = nodes.collect();
        let hint = Some(hint.as_str());
        return output::json(&Document {
            unreadable: &[],
            initialised: false,
            cluster: None,
            usage: None,
            last_backup: None,
            recording: None,
            alarms: &[],
            warnings: &warnings,
            balance: None,
            nodes,
            hint,
        });
    }

    let rows = addresses.iter().zip(&responses).map(|(address, info)| surveyed_row(address, info));
    let nodes = globals.table(&["node", "zone", "stage", "client", "peer"], rows.collect());
    let join = join_advice(&responses);
    let mut state =
        unwrapped_entry("cluster", "not initialised: no data can be read or written yet");
    state.extend(warnings.iter().map(|warning| unwrapped_entry("seeds", &warning.detail)));
    output::text(&format!("{state}\n{nodes}\nnext step    {hint}\n{join}"))
}

/// Returns the steps that bootstrap a cluster: start the unreachable nodes, then run `init`.
fn init_advice(
    globals: &Globals,
    client: &Client,
    addresses: &[String],
    responses: &[Result<NodeInfo, String>],
) -> String {
    let unreachable = addresses.iter().zip(responses).filter(|(_, response)| response.is_err());
    let start: String =
        unreachable.map(|(address, _)| format!("start the node at {address}, then ")).collect();

    let credentials = globals.credentials.as_ref();
    let credentials = credentials.map(|path| format!(" --credentials {}", path.display()));
    let credentials = credentials.unwrap_or_default();

    let endpoints: Vec<String> = client.endpoints().iter().map(ToString::to_string).collect();
    format!("{start}kvctl{credentials} init --endpoints {}", endpoints.join(","))
}

/// Suggests joining an existing cluster instead, for the nodes that have no seeds.
fn join_advice(responses: &[Result<NodeInfo, String>]) -> String {
    // A node with seeds is already trying to join a cluster.
    let is_alone = |info: &&NodeInfo| info.stage == NodeStage::Uninitialised;
    let alone: Vec<&str> =
        responses.iter().flatten().filter(is_alone).map(|info| info.name.as_str()).collect();
    if alone.is_empty() {
        return String::new();
    }

    entry("or", &format!("restart {} with --seeds to join an existing cluster", alone.join(", ")))
}

fn surveyed_row(address: &str, response: &Result<NodeInfo, String>) -> Vec<Cell> {
    match response {
        Ok(info) => vec![
            Cell::new(info.name.as_str()),
            Cell::new(info.zone.as_str()),
            Cell::new(stage_name(info.stage)),
            Cell::new(&info.client_address),
            Cell::new(&info.peer_address),
        ],
        Err(_) => vec![
            Cell::new("?"),
            Cell::new("?"),
            output::alarming("unreachable"),
            Cell::new(address),
            Cell::new("?"),
        ],
    }
}

fn surveyed<'a>(address: &'a str, response: &'a Result<NodeInfo, String>) -> Surveyed<'a> {
    Surveyed {
        address,
        reachable: response.is_ok(),
        error: response.as_ref().err().map(String::as_str),
        info: response.as_ref().ok(),
    }
}

pub fn stage_name(stage: NodeStage) -> &'static str {
    match stage {
        NodeStage::Uninitialised => "uninitialised",
        NodeStage::Registering => "registering",
        NodeStage::Spare => "spare",
        NodeStage::Member => "member",
        NodeStage::Replacement => "replacement",
    }
}

/// Finds a node by name, or fails with `Exit::NotFound`.
pub fn find_node<'a>(status: &'a ClusterStatus, name: &str) -> Result<&'a NodeStatus, Failure> {
    let found = status.nodes.iter().find(|node| node.name.as_str() == name);
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("node {name} not found")).with_hint("kvctl node ls")
    })
}
