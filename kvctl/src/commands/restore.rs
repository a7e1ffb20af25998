//! `kvctl restore`: fills an empty cluster from a backup.

use std::path::PathBuf;
use std::time::Duration;

use backup::{Part, RestoreOptions, Restored, Target};
use serde::Serialize;

use crate::commands::backup::{ReadArgs, WorkerArgs, print_part, warn_of_split};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::libraries::Stderr;
use crate::listing::warn_of_missing;
use crate::output::{self, Format, bytes, entry};

/// Minimum request timeout, because the nodes' disks are busy during a restore.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    /// Name of the backup [default: the newest backup].
    name: Option<String>,
    /// Skip damaged chunks and restore the rest of the backup.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    reading: ReadArgs,
    #[command(flatten)]
    workers: WorkerArgs,
}

#[derive(Debug, Serialize)]
struct RestoreSummary<'a> {
    backup: &'a str,
    records: u64,
    bytes: u64,
    digest: String,
    records_lost: u64,
    is_resumed: bool,
    #[serde(skip_serializing_if = "<[u32]>::is_empty")]
    missing_partitions: &'a [u32],
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let target = Target::open(&args.target)?;
    let (name, manifest) = backup::find(&target, args.name.as_deref()).await?;
    let globals = Globals { timeout: globals.timeout.max(TIMEOUT_MIN), ..globals.clone() };
    let source = args.reading.source(&globals, false);
    output::note(&format!(
        "restoring {name}:\n{} records from {}",
        manifest.content.records,
        output::utc(manifest.began_ms)
    ));
    let (target, name, manifest) = (&target, &name[..], &manifest);
    let (part, concurrency) =
        (args.workers.part.unwrap_or(Part::WHOLE), args.workers.concurrency());
    let skip_damaged = args.skip_damaged;
    let options = RestoreOptions { target, name, manifest, skip_damaged, part, concurrency };
    let on_interrupt = || {
        Failure::interrupted("the restore is incomplete")
            .with_hint("run the same command again to resume")
    };
    let restoring = async { Ok(backup::restore(&source, options, &Stderr).await?) };
    let (content, records_lost, is_resumed) =
        match unless_interrupted(Box::pin(restoring), on_interrupt).await? {
            Restored::Backup { content, records_lost, is_resumed } => {
                (content, records_lost, is_resumed)
            }
            Restored::Part { remaining } => {
                output::note("Keep clients away until the remaining parts are complete.");
                return print_part(&globals, part, &remaining, None);
            }
        };
    let summary = RestoreSummary {
        backup: name,
        records: content.records,
        bytes: content.bytes,
        digest: content.sum.to_string(),
        records_lost,
        is_resumed,
        missing_partitions: &manifest.missing_partitions,
    };
    let compared = match records_lost == 0 {
        true => "the cluster matches the backup",
        false => "the cluster matches the intact part of the backup",
    };
    match globals.output {
        Format::Json => output::json(&summary)?,
        Format::Table => output::text(
            &[
                entry("restored", name),
                entry("records", &format!("{}, {}", summary.records, bytes(summary.bytes))),
                entry("compared", compared),
            ]
            .concat(),
        )?,
    }
    output::note(
        "Backups do not include access tokens, rate limits or settings: create them again.",
    );
    warn_of_missing(&manifest.missing_partitions);
    warn_of_split(name, manifest);
    if records_lost == 0 {
        return Ok(());
    }
    let message = format!(
        "up to {} records were not restored because their chunks are damaged",
        summary.records_lost
    );
    Err(Failure::new(Exit::CheckFailed, message).with_hint(
        "an older backup may contain them: restore it into another cluster, then use `kvctl \
         export` and `kvctl import`",
    ))
}
