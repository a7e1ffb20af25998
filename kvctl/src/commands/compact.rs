//! `kvctl compact`: compacts the stores of nodes, and reports the disk space before and after.

use std::time::{Duration, Instant};

use comfy_table::{Cell, CellAlignment};
use kvapi::Client;
use kvapi::compaction::{CompactionRequest, CompactionState, CompactionStatus, NodeCompaction};
use placement::NodeName;
use retry::Backoff;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::output::{self, Format, bytes, count};
use crate::progress::Progress;

/// Stop waiting for a compacting node that has not responded for this many times `--timeout`.
const SILENT_TIMEOUTS_MAX: u32 = 2;

/// Arguments of `compact`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Nodes to compact, in parallel [default: all nodes].
    #[arg(value_name = "NODE")]
    nodes: Vec<NodeName>,
    /// Show the last requested compaction of each node, without starting one.
    #[arg(long, conflicts_with = "nodes")]
    status: bool,
}

pub async fn run(globals: &Globals, Args { nodes, status }: Args) -> Result<(), Failure> {
    let client = globals.client();
    if status {
        return print(globals, &client.compaction_status().await?);
    }
    const STATUS_HINT: &str = "`kvctl compact --status` shows the progress";
    let work = async {
        let started = client.start_compaction(&CompactionRequest { nodes }).await?;
        let silence_max = globals.timeout.saturating_mul(SILENT_TIMEOUTS_MAX);
        let followed = follow(&client, started, silence_max).await;
        followed.map_err(|failure| {
            failure.with_hint(format!("compaction continues on the nodes; {STATUS_HINT}"))
        })
    };
    let on_interrupt =
        || Failure::interrupted("compaction continues on the nodes").with_hint(STATUS_HINT);
    let ended = unless_interrupted(work, on_interrupt).await?;
    print(globals, &ended)?;
    check_finished(&ended)
}

/// Polls until none of the nodes is compacting.
async fn follow(
    client: &Client,
    started: CompactionStatus,
    silence_max: Duration,
) -> Result<CompactionStatus, Failure> {
    let mut nodes: Vec<_> = started.nodes.into_iter().map(|node| (node, Instant::now())).collect();
    let is_running = |node: &NodeCompaction| node.state == CompactionState::Running;
    for (node, _) in nodes.iter().filter(|(node, _)| !is_running(node)) {
        report_end(node);
    }

    let progress = Progress::of_bytes(None, "compacted");
    // Every poll is written to the audit log.
    let mut backoff = Backoff::JOB;
    while nodes.iter().any(|(node, _)| is_running(node)) {
        let sum = |part: fn(&NodeCompaction) -> u64| {
            nodes.iter().map(|(node, _)| part(node)).fold(0, u64::saturating_add)
        };
        progress.set_total(sum(|node| match node.state {
            CompactionState::Running => node.bytes_total,
            _ => node.bytes_done,
        }));
        progress.set(sum(|node| node.bytes_done));

        tokio::time::sleep(backoff.next_delay()).await;
        let status = client.compaction_status().await?;
        for (node, responded_at) in nodes.iter_mut().filter(|(node, _)| is_running(node)) {
            let latest = latest_of(&node.node, &status);
            if latest.state == CompactionState::Unreachable && responded_at.elapsed() < silence_max
            {
                continue;
            }

            *node = latest;
            *responded_at = Instant::now();
            if !is_running(node) {
                report_end(node);
            }
        }
    }

    Ok(CompactionStatus { nodes: nodes.into_iter().map(|(node, _)| node).collect() })
}

/// Returns the current state of a node that was compacting at the last poll.
fn latest_of(name: &NodeName, status: &CompactionStatus) -> NodeCompaction {
    let failed = |error: &str| NodeCompaction {
        error: Some(error.to_owned()),
        ..NodeCompaction::new(name.clone(), CompactionState::Failed)
    };
    match status.nodes.iter().find(|node| node.node == *name) {
        None => failed("the node has left the cluster"),
        Some(node) if node.state == CompactionState::Idle => failed("the node was restarted"),
        Some(node) => node.clone(),
    }
}

fn report_end(node: &NodeCompaction) {
    let error = node.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    output::note(&format!("{} {}{error}", node.node, node.state));
}

fn print(globals: &Globals, status: &CompactionStatus) -> Result<(), Failure> {
    if globals.output == Format::Json {
        return output::json(status);
    }

    let size = |size: Option<u64>| {
        Cell::new(size.map_or_else(|| "-".to_owned(), bytes)).set_alignment(CellAlignment::Right)
    };
    let row = |node: &NodeCompaction| {
        let before = node.disk_bytes_before;
        let after = node.disk_bytes_after;
        // Clients may have written more than was freed.
        let freed = before.zip(after).map(|(before, after)| before.saturating_sub(after));
        let state = match (node.state, &node.error) {
            (CompactionState::Running, _) if node.bytes_total > 0 => {
                format!("running, {}", output::amount(node.bytes_done, node.bytes_total))
            }
            (CompactionState::Failed, Some(error)) => format!("failed: {error}"),
            (state, _) => state.to_string(),
        };
        vec![Cell::new(&node.node), size(before), size(after), size(freed), Cell::new(state)]
    };

    let columns = ["node", "before", "after", "freed", "state"];
    output::text(&output::sentence_table(&columns, status.nodes.iter().map(row).collect()))
}

/// Fails unless every node has finished.
fn check_finished(status: &CompactionStatus) -> Result<(), Failure> {
    let unfinished = status.nodes.iter().filter(|node| node.state != CompactionState::Finished);
    let names: Vec<&str> = unfinished.map(|node| node.node.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    let message =
        format!("{} not compacted: {}", count(names.len() as u64, "node"), names.join(", "));
    let hint = format!("check `kvctl status`, then run `kvctl compact {}`", names.join(" "));
    Err(Failure::new(Exit::CheckFailed, message).with_hint(hint))
}
