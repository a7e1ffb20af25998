//! `kvctl scrub`: compares the replicas of all partitions, and rebuilds replicas that differ.

pub mod unreadable;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use comfy_table::Cell;
use kvadmin::status::phrases::has_alarm;
use kvapi::Client;
use kvapi::alarms::AlarmKind;
use kvapi::plans::{MIGRATIONS_PATH, Migrations, MoveStage, PlanPhase};
use kvapi::scrub::{
    PartitionDifference, REPAIR_COPIES_PATH, RepairCopiesAnswer, RepairCopiesRequest, SCRUB_PATH,
    ScrubRequest, ScrubStatus,
};
use placement::{NodeName, PartitionId};

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::output::{self, Format, count, entry, span};
use crate::progress::Progress;
use unreadable::WaitNotes;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for unavailable replicas. Replicas count as unavailable during every election.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(5);

/// Arguments of `scrub`. Without any, all replicas are compared now.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Show the results of the last scrub without starting a new scrub.
    #[arg(long, conflicts_with = "change")]
    status: bool,
    /// Rebuild this node's replicas that differ from those on other nodes; can be repeated.
    #[arg(long, value_name = "NODE", group = "change")]
    repair: Vec<NodeName>,
    /// Give up this partition's keys that no replica can read; can be repeated.
    #[arg(long, value_name = "PARTITION", group = "change")]
    discard_unreadable: Vec<u32>,
    /// Skip the confirmation prompt of --repair or --discard-unreadable; required when there is no
    /// terminal.
    #[arg(long, requires = "change")]
    yes: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let Args { status, repair, discard_unreadable, yes } = args;
    if status {
        let found = globals.client().ask(SCRUB_PATH).await?;
        return match globals.output {
            Format::Json => output::json(&found),
            Format::Table => output::text(&describe(globals, &found)),
        };
    }
    let work = async {
        if !repair.is_empty() {
            replace(globals, repair, yes).await
        } else if !discard_unreadable.is_empty() {
            unreadable::discard(globals, &discard_unreadable, yes).await
        } else {
            compare(globals).await
        }
    };
    let left = || {
        Failure::interrupted("the scrub or repair continues in the cluster")
            .with_hint("`kvctl scrub --status` shows the result")
    };
    unless_interrupted(work, left).await
}

/// Starts a scrub and waits for the result.
async fn compare(globals: &Globals) -> Result<(), Failure> {
    let client = globals.client();
    let mut found: ScrubStatus = client.order(SCRUB_PATH, &ScrubRequest {}).await?;

    let progress = Progress::new(found.partitions, "partitions compared");
    let mut pending_at = Instant::now();
    // An outvoted replica may be rebuilt before the scrub ends.
    let mut outvoted = BTreeMap::new();
    let mut checked = (Instant::now(), found.compared);
    let mut notes = WaitNotes::default();
    while found.compared < found.partitions {
        if found.compared + found.incomplete < found.partitions {
            pending_at = Instant::now();
        } else if pending_at.elapsed() >= UNAVAILABLE_MAX {
            break;
        }

        if checked.0.elapsed() >= UNAVAILABLE_MAX {
            if checked.1 == found.compared && obstacle(&client, &found).await.is_some() {
                break;
            }
            checked = (Instant::now(), found.compared);
        }

        let decided =
            found.differences.iter().filter(|it| it.is_current && !it.outvoted.is_empty());
        outvoted.extend(decided.map(|it| (it.partition, it.clone())));

        if found.incomplete > 0 {
            notes.update(&client, |_| true).await;
        }

        progress.set(found.compared);
        tokio::time::sleep(POLL_INTERVAL).await;
        found = client.ask(SCRUB_PATH).await?;
    }
    progress.end();

    outvoted.extend(found.differences.drain(..).map(|it| (it.partition, it)));
    found.differences = outvoted.into_values().collect();

    let missed = found.partitions - found.compared;
    match globals.output {
        Format::Json => output::json(&found)?,
        Format::Table if missed == 0 && found.differences.is_empty() => {
            let partitions = count(found.partitions, "partition");
            output::text(&format!("{partitions} compared: all replicas are identical\n"))?;
        }
        Format::Table => output::text(&differences(globals, &found.differences))?,
    }

    if !found.differences.is_empty() {
        let message = format!("replicas of {} differ", count(differing(&found), "partition"));
        let hint = match found.differences.iter().all(|it| !it.outvoted.is_empty()) {
            true => {
                "the outvoted replicas are rebuilt automatically: check the disks of their nodes"
            }
            false => {
                "identify the faulty node, for example from its kernel log, then run `kvctl scrub \
                 --repair NODE`"
            }
        };
        return Err(Failure::new(Exit::CheckFailed, message).with_hint(hint));
    }

    // An unreadable partition has damaged files too, but their repair does not end without an operator.
    let disks = check_disks(&client).await;
    if missed > 0 {
        unreadable::check(&client).await?;
    }
    disks?;

    if missed > 0 {
        let unavailable = || ("some replicas are unavailable".to_owned(), "kvctl status");
        let (cause, hint) = obstacle(&client, &found).await.unwrap_or_else(unavailable);
        let message = format!("{} not compared: {cause}", count(missed, "partition"));
        return Err(Failure::new(Exit::CheckFailed, message).with_hint(hint));
    }
    Ok(())
}

/// Returns why a scrub cannot end without an operator, and a hint.
async fn obstacle(client: &Client, found: &ScrubStatus) -> Option<(String, &'static str)> {
    if let Some(causes) = failures(client).await {
        return Some((causes, "fix the cause; the nodes retry the scrub automatically"));
    }

    let paused = paused_partitions(&client.ask(MIGRATIONS_PATH).await.ok()?);
    if paused == 0 || found.compared + found.incomplete + paused < found.partitions {
        return None;
    }
    let cause = format!("a plan's transfers of {} are paused", count(paused, "partition"));
    let hint = "continue the plan with `kvctl migrate resume`, or with `kvctl migrate throttle` if \
                the rate is 0; the scrub then continues automatically";
    Some((cause, hint))
}

/// Counts the partitions with a paused transfer. A leader starts no scrub while it sends a snapshot.
fn paused_partitions(migrations: &Migrations) -> u32 {
    let moving = migrations.plans.iter().filter(|plan| plan.phase == PlanPhase::Moving);
    let paused = moving.filter(|plan| plan.paused || plan.copies_paused);
    let moves = paused.flat_map(|plan| plan.at(MoveStage::Copying));

    let partitions: BTreeSet<_> = moves.map(|mv| mv.partition).collect();
    u32::try_from(partitions.len()).unwrap_or(u32::MAX)
}

/// Returns why nodes cannot check their files, if any node reports that.
async fn failures(client: &Client) -> Option<String> {
    let status = client.status().await.ok()?;
    let mut causes = Vec::new();
    for node in &status.nodes {
        let alarms = node.info.iter().flat_map(|info| &info.alarms);
        let failed = alarms.filter(|alarm| alarm.code == AlarmKind::ScrubFailed.code());
        causes.extend(failed.map(|alarm| format!("on {}, {}", node.name, alarm.detail)));
    }
    (!causes.is_empty()).then(|| causes.join("; "))
}

/// Fails if a node has a damaged file, and notes the damage that was repaired.
async fn check_disks(client: &Client) -> Result<(), Failure> {
    let status = client.status().await?;
    let mut damaged = Vec::new();
    for node in &status.nodes {
        for alarm in node.info.iter().flat_map(|info| &info.alarms) {
            if alarm.code == AlarmKind::DiskDamage.code() {
                output::note(&format!("{}: {}", node.name, alarm.detail));
            }
        }
        if has_alarm(&status, &node.name, AlarmKind::UnreadableData) {
            damaged.push(node.name.to_string());
        }
    }

    if damaged.is_empty() {
        return Ok(());
    }
    let message = format!("damaged files are in use on {}", damaged.join(", "));
    Err(Failure::new(Exit::CheckFailed, message).with_hint("`kvctl status` follows their repair"))
}

/// Starts rebuilding the differing replicas on `nodes`, and waits until they match the others.
async fn replace(globals: &Globals, nodes: Vec<NodeName>, yes: bool) -> Result<(), Failure> {
    let client = globals.client();
    let names = nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let consequence = format!(
        "This rebuilds the differing replicas on {names} from other nodes. Records that exist \
         only in those replicas are removed from the cluster."
    );
    output::confirm(&consequence, yes)?;
    let request = RepairCopiesRequest { nodes };
    let RepairCopiesAnswer { partitions } = client.order(REPAIR_COPIES_PATH, &request).await?;
    let total = count(u32::try_from(partitions.len()).unwrap_or(u32::MAX), "partition");
    output::note(&format!("transferring {total} to {names}"));
    let progress = Progress::new(partitions.len(), "partitions repaired");
    let mut notes = WaitNotes::default();
    let found = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let found: ScrubStatus = client.ask(SCRUB_PATH).await?;
        let is_open = |it: &PartitionId| found.differences.iter().any(|left| left.partition == *it);
        let open = partitions.iter().copied().filter(is_open).count();
        progress.set(partitions.len() - open);
        if open == 0 {
            break found;
        }
        notes.update(&client, |it| partitions.contains(it) && is_open(it)).await;
    };
    progress.end();
    match globals.output {
        Format::Json => output::json(&found),
        Format::Table => output::text(&format!("{total} repaired\n")),
    }
}

fn differing(found: &ScrubStatus) -> u32 {
    u32::try_from(found.differences.len()).unwrap_or(u32::MAX)
}

fn describe(globals: &Globals, found: &ScrubStatus) -> String {
    let every = match found.every_ms {
        0 => "manual (`kvctl scrub`)".to_owned(),
        every => format!("every {}", span(every)),
    };
    let since = match found.ordered_at {
        Some(at) => format!(" since {}", output::utc(at)),
        None => String::new(),
    };
    let compared = format!("{} of {} partitions{since}", found.compared, found.partitions);
    let oldest = found.oldest_at.map_or_else(|| "never".to_owned(), output::utc);
    let mut text = [
        entry("schedule", &every),
        entry("compared", &compared),
        entry("oldest", &oldest),
        entry("different", &count(differing(found), "partition")),
    ]
    .concat();
    if !found.differences.is_empty() {
        text.push('\n');
        text.push_str(&differences(globals, &found.differences));
    }
    text
}

/// Formats a table with one row per group of matching replicas.
fn differences(globals: &Globals, found: &[PartitionDifference]) -> String {
    if found.is_empty() {
        return String::new();
    }
    let rows = found.iter().flat_map(|it| {
        it.alike.iter().map(|nodes| {
            let is_outvoted = nodes.iter().any(|node| it.outvoted.contains(node));
            let names = nodes.join(" = ") + if is_outvoted { " (outvoted)" } else { "" };
            vec![Cell::new(it.partition), Cell::new(names), Cell::new(&it.range)]
        })
    });
    globals.table(&["partition", "matching replicas", "first difference"], rows.collect())
}
