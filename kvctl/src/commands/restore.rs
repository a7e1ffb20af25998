//! `kvctl restore`: fills an empty cluster from a backup.

use std::path::PathBuf;
use std::time::Duration;

use backup::{Backup, Part, Reader, RestoreOptions, Restored};
use serde::Serialize;

use crate::commands::backup::{
    EARLIER_MS_MAX, KeyFile, PointArgs, ReadArgs, UsedTime, WorkerArgs, fail_if_lost, print_part,
    with_reader,
};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::parse_amount;
use crate::libraries::Stderr;
use crate::output::{self, Format, bytes, entry};
use crate::past_time::PastTime;

/// Minimum request timeout, because the nodes' disks are busy during a restore.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Name of the backup [default: the newest backup].
    name: Option<String>,
    #[command(flatten)]
    point: PointArgs,
    /// Skip damaged chunks and restore the rest of the backup.
    #[arg(long)]
    skip_damaged: bool,
    /// Space in TMPDIR for sorting, which saves work on the nodes [default: half of the free space, at most 4GiB].
    #[arg(long, value_name = "BYTES", value_parser = parse_amount)]
    temp_space: Option<u64>,
    #[command(flatten)]
    reading: ReadArgs,
    #[command(flatten)]
    workers: WorkerArgs,
}

#[derive(Debug, Serialize)]
struct RestoreSummary<'a> {
    backup: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<UsedTime>,
    records: u64,
    bytes: u64,
    digest: String,
    records_lost: u64,
    records_expired: u64,
    is_resumed: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stale_partitions: Vec<u32>,
    #[serde(skip_serializing_if = "<[u32]>::is_empty")]
    missing_partitions: &'a [u32],
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let interrupted = Failure::interrupted("the restore is incomplete")
        .with_hint("run the same command again to resume");
    args.workers.part.map_or(Ok(()), |_| args.point.require_absolute())?;
    let target = args.encryption.open(&args.target).await?;
    with_reader(&target, interrupted, async |it| {
        restore(globals, &args, &open(globals, &args, it).await?).await
    })
    .await
}

/// The same `--at` may select a later point by now, so an unfinished restore continues with its own point.
async fn open(globals: &Globals, args: &Args, reader: &Reader) -> Result<Backup, Failure> {
    let (client, name) = (globals.client(), args.name.as_deref());
    let Some(at) = args.point.at else { return args.point.open(reader, name, None, None).await };
    let now_ms = client.clock().await?.now_ms();
    if let Some(label) = backup::unfinished_restore(&client).await? {
        let (name, time) = label.split_once(" at ").unwrap_or((&label, ""));
        let point = PointArgs { at: time.parse().ok(), ..args.point };
        let unfinished = point.open(reader, Some(name), None, Some(now_ms)).await?;
        let earlier_ms = at.resolve(now_ms).checked_sub(unfinished.times_ms().1);
        if earlier_ms.is_some_and(|it| it < EARLIER_MS_MAX || matches!(at, PastTime::AgeMs(_))) {
            output::note("resuming the unfinished restore of that time");
            return Ok(unfinished);
        }
    }
    args.point.open(reader, name, None, Some(now_ms)).await
}

async fn restore(globals: &Globals, args: &Args, backup: &Backup) -> Result<(), Failure> {
    let Backup { name, manifest, .. } = backup;
    let globals = Globals { timeout: globals.timeout.max(TIMEOUT_MIN), ..globals.clone() };
    let source = args.reading.source(&globals, false);
    let changes = if backup.changes.is_some() { ", and the later changes" } else { "" };
    output::note(&format!(
        "restoring {name}:\n{} records from {}{changes}",
        manifest.content.records,
        output::utc(manifest.began_ms)
    ));
    let (part, concurrency) =
        (args.workers.part.unwrap_or(Part::WHOLE), args.workers.concurrency());
    let options = RestoreOptions {
        backup,
        skip_damaged: args.skip_damaged,
        part,
        concurrency,
        temp_bytes: args.temp_space,
    };
    let (content, records_lost, records_expired, is_resumed) =
        match backup::restore(&source, options, &Stderr::shared()).await? {
            Restored::Backup { content, records_lost, records_expired, is_resumed } => {
                (content, records_lost, records_expired, is_resumed)
            }
            Restored::Part { remaining } => {
                output::note("Keep clients away until the remaining parts are complete.");
                return print_part(&globals, part, &remaining, None);
            }
        };
    let summary = RestoreSummary {
        backup: name,
        at: args.point.at.map(|_| UsedTime::of(backup)),
        records: content.records,
        bytes: content.bytes,
        digest: content.sum.to_string(),
        records_lost,
        records_expired,
        is_resumed,
        stale_partitions: backup.stale_partitions(),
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
                summary.at.map(|it| entry("time", &it.time)).unwrap_or_default(),
                entry("records", &format!("{}, {}", summary.records, bytes(summary.bytes))),
                entry("compared", compared),
            ]
            .concat(),
        )?,
    }
    output::note(
        "Backups do not include access tokens, rate limits or settings: create them again.",
    );
    if records_expired > 0 {
        output::note(&format!(
            "{} had expired by the cluster's clock.",
            output::count(records_expired, "record")
        ));
    }
    fail_if_lost(records_lost, "restored")
}
