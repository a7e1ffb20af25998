//! `kvctl restore`: fills an empty cluster from a backup.

use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use backup::{Backup, Part, Reader, RestoreOptions, RestoreRequest, Restored, UnfinishedRestore};
use kvapi::moment::RemoteClock;
use kvapi::{Client, ClientError};
use serde::Serialize;

use crate::commands::backup::{
    AccessArgs, AccessSummary, KeyFile, Origin, PointArgs, ReadArgs, UsedTime, WorkerArgs,
    fail_if_lost, print_part, with_reader,
};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::parse_amount;
use crate::libraries::Stderr;
use crate::output::{self, Format, bytes, entry, shell_word};

/// Minimum request timeout, because the nodes' disks are busy during a restore.
const TIMEOUT_MIN: Duration = Duration::from_secs(60);
/// How long the command waits for its first response before it says so.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Name of the backup [default: the newest complete backup or recovery point].
    name: Option<String>,
    #[command(flatten)]
    point: PointArgs,
    /// Skip damaged chunks and restore the rest of the backup.
    #[arg(long)]
    skip_damaged: bool,
    #[command(flatten)]
    access: AccessArgs,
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
    at: UsedTime,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    access: Option<AccessSummary<'a>>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let interrupted = Failure::interrupted("the restore is incomplete")
        .with_hint("run the same command again to resume");
    let target = args.encryption.open(&args.target).await?;
    let globals = &Globals { timeout: globals.timeout.max(TIMEOUT_MIN), ..globals.clone() };

    with_reader(&target, interrupted, async |reader| {
        loop {
            let backup = open(globals, &args, reader).await?;
            match restore(globals, &args, &backup).await {
                Err(failure) if is_preempted(globals, &args, &backup, &failure).await => {
                    output::note(
                        "another worker has begun the restore with other data, so that is used",
                    );
                }
                restored => return restored,
            }
        }
    })
    .await
}

/// Returns whether the same command has written the marker first, after selecting other data.
async fn is_preempted(globals: &Globals, args: &Args, backup: &Backup, failure: &Failure) -> bool {
    if failure.exit != Exit::Conflict {
        return false;
    }
    let unfinished = backup::unfinished_restore(&globals.client()).await.ok().flatten();
    unfinished.is_some_and(|it| it.label != backup.label() && it.request == Some(args.request()))
}

impl Args {
    fn request(&self) -> RestoreRequest {
        RestoreRequest {
            name: self.name.clone(),
            at: self.point.at.map(|time| time.to_string()),
            allow_incomplete: self.point.allow_incomplete,
        }
    }
}

/// Opens what the arguments select. Fails if an unfinished restore has other data.
async fn open(globals: &Globals, args: &Args, reader: &Reader) -> Result<Backup, Failure> {
    if args.point.at.is_none() {
        // A wrong name or location is reported even without a cluster.
        reader.find(args.name.as_deref()).await?;
    }

    let client = globals.client().bypassing_closure();
    let now_ms = Some(read_clock(&client).await?.now_ms());
    let Some(unfinished) = backup::unfinished_restore(&client).await? else {
        return args
            .point
            .open_or_newest(
                reader,
                Origin { name: args.name.as_deref(), now_ms, ..Origin::default() },
            )
            .await;
    };

    check_location(reader, &unfinished, args).await?;

    let RestoreRequest { name, at, allow_incomplete } =
        unfinished.effective_request(&args.request());
    let at = at.map(|time| time.parse()).transpose().map_err(Failure::usage)?;
    let origin = Origin { name: name.as_deref(), now_ms, ..Origin::default() };
    let backup = PointArgs { at, allow_incomplete }.open_or_newest(reader, origin).await?;

    if backup.label() != unfinished.label {
        let message = format!(
            "the restore of {} into this cluster is not finished, and this command selects other data",
            unfinished.label
        );
        let hint = format!(
            "resume it with `{}`; for the other data, restore into a new cluster",
            resume_command(args, &unfinished)
        );
        return Err(Failure::new(Exit::Conflict, message).with_hint(hint));
    }

    if unfinished.parts <= 1 {
        output::note("resuming the unfinished restore");
    }
    Ok(backup)
}

async fn read_clock(client: &Client) -> Result<RemoteClock, ClientError> {
    let mut clock = pin!(client.clock());

    match tokio::time::timeout(SILENCE_MAX, &mut clock).await {
        Ok(clock) => clock,
        Err(_) => {
            output::note("waiting for a node to respond");
            clock.await
        }
    }
}

async fn check_location(
    reader: &Reader,
    unfinished: &UnfinishedRestore,
    args: &Args,
) -> Result<(), Failure> {
    let found = reader.find(unfinished.exact_request().name.as_deref()).await;
    if !found.is_err_and(|error| error.kind() == kvapi::ErrorKind::NotFound) {
        return Ok(());
    }

    let message = format!(
        "the restore of {} into this cluster is not finished, and that backup is not in {}",
        unfinished.label,
        args.target.display()
    );
    let hint = "resume it from its own location; for other data, restore into a new cluster";
    Err(Failure::new(Exit::Conflict, message).with_hint(hint))
}

fn resume_command(args: &Args, unfinished: &UnfinishedRestore) -> String {
    let RestoreRequest { name, at, allow_incomplete } = unfinished.exact_request();

    let words = [
        Some(format!("kvctl restore {}", shell_word(&args.target))),
        name.map(|name| shell_word(name.as_ref())),
        at.map(|time| format!("--at {}", shell_word(time.as_ref()))),
        allow_incomplete.then(|| "--allow-incomplete".to_owned()),
        args.encryption.key_file.as_ref().map(|file| format!("--key-file {}", shell_word(file))),
        (unfinished.parts > 1).then(|| format!("--part NUMBER/{}", unfinished.parts)),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

async fn restore(globals: &Globals, args: &Args, backup: &Backup) -> Result<(), Failure> {
    let Backup { name, manifest, .. } = backup;
    let source = args.reading.source(globals, false);
    let changes = if backup.changes.is_some() { ", and the later changes" } else { "" };
    output::note(&format!(
        "restoring {name}:\n{} records from {}{changes}",
        manifest.content.records,
        output::utc(manifest.began_ms)
    ));

    let part = args.workers.part.unwrap_or(Part::WHOLE);
    let concurrency = args.workers.concurrency();
    let options = RestoreOptions {
        backup,
        request: &args.request(),
        skip_damaged: args.skip_damaged,
        access: args.access.choice(),
        part,
        concurrency,
        temp_bytes: args.temp_space,
    };
    let (content, records_lost, records_expired, is_resumed, access) =
        match backup::restore(&source, options, &Stderr::shared()).await? {
            Restored::Backup { content, records_lost, records_expired, is_resumed, access } => {
                (content, records_lost, records_expired, is_resumed, access)
            }
            Restored::Part { remaining } => {
                output::note("The restore is finished once the remaining parts are complete.");
                return print_part(globals, part, &remaining, None);
            }
        };
    let summary = RestoreSummary {
        backup: name,
        at: UsedTime::of(backup),
        records: content.records,
        bytes: content.bytes,
        digest: content.sum.to_string(),
        records_lost,
        records_expired,
        is_resumed,
        stale_partitions: backup.stale_partitions(),
        missing_partitions: &manifest.missing_partitions,
        access: AccessSummary::of(&access),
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
                entry("time", &summary.at.time),
                entry("records", &format!("{}, {}", summary.records, bytes(summary.bytes))),
                entry("compared", compared),
                summary.access.as_ref().map(AccessSummary::describe).unwrap_or_default(),
            ]
            .concat(),
        )?,
    }
    output::note(
        "Backups do not include the cluster's settings: `kvctl settings` shows the current ones.",
    );
    if records_expired > 0 {
        output::note(&format!(
            "{} had expired by the cluster's clock.",
            output::count(records_expired, "record")
        ));
    }
    fail_if_lost(records_lost, "restored")
}
