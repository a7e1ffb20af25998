//! `kvctl backup`: creates, lists, verifies and prunes backups.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use backup::{
    Consistency, CreateOptions, Entry, Finished, Job, KnownRanges, LockInfo, Observer, Part,
    Pruned, ReadOptions, Source, Target, UnfinishedJob,
};
use backup_format::retention::Retention;
use backup_format::{ContentDigest, CutKind, Manifest};
use comfy_table::Cell;
use serde::Serialize;
use serde_json::json;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{parse_amount, parse_duration, whole, within};
use crate::interrupts::{interruption, unless_interrupted};
use crate::libraries::Stderr;
use crate::listing::warn_of_missing;
use crate::output::{self, Format, bytes, count, entry, utc};

/// Arguments of `backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Back up the whole cluster, writing only the changes since the last backup.
    Create(CreateArgs),
    /// List the backups in a directory or bucket.
    Ls {
        /// Backup location: a directory or `s3://BUCKET/PREFIX`.
        target: PathBuf,
    },
    /// Read backups in full and verify their checksums.
    Verify {
        /// Backup location: a directory or `s3://BUCKET/PREFIX`.
        target: PathBuf,
        /// Name of the backup to verify [default: all backups].
        name: Option<String>,
    },
    /// Delete old backups; the retention flags apply to each cluster separately.
    Prune(PruneArgs),
}

#[derive(Debug, clap::Args)]
struct CreateArgs {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`. Several clusters can share a location.
    target: PathBuf,
    /// Create a full backup instead of an incremental one, and rewrite damaged chunks.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    reading: ReadArgs,
    /// Hold all writes for a moment, and back up the cluster's state at that instant; requires an
    /// admin token.
    #[arg(long, conflicts_with_all = ["per_partition", "stale", "partial"])]
    instant: bool,
    /// Read each partition at a different moment, without a cut; this can split transactions.
    #[arg(long)]
    per_partition: bool,
    /// Read partitions that have no leader from a surviving replica; recent writes may be missing.
    /// Implies --per-partition.
    #[arg(long)]
    stale: bool,
    /// Skip and report partitions with no readable replica; implies --stale.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    workers: WorkerArgs,
    /// With --part: a name that all parts share, and that is new for each backup.
    #[arg(long, value_name = "NAME", requires = "part", value_parser = parse_job)]
    job: Option<String>,
}

/// Options for dividing a backup or restore.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct WorkerArgs {
    /// Do only this part of the work, such as 3/16; run the other parts on other machines. Parts
    /// are numbered from 0 or from 1.
    #[arg(long, value_name = "NUMBER/COUNT")]
    pub part: Option<Part>,
    /// Number of concurrent transfers, each with about 64MiB of memory [default: 2 per node, at
    /// most 8 per local core].
    #[arg(long, value_name = "NUMBER", value_parser = within(1_u16, 1024))]
    concurrency: Option<u16>,
}

impl WorkerArgs {
    pub fn concurrency(self) -> Option<usize> {
        self.concurrency.map(usize::from)
    }
}

fn parse_job(text: &str) -> Result<String, String> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    match (1..=80).contains(&text.len()) && text.bytes().all(is_legal) {
        true => Ok(text.to_owned()),
        false => Err("expected 1 to 80 letters, digits, `-` or `_`".to_owned()),
    }
}

/// Reports that a part is complete, but that other parts are not.
pub fn print_part(
    globals: &Globals,
    part: Part,
    remaining: &[usize],
    written: Option<u64>,
) -> Result<(), Failure> {
    if globals.output == Format::Json {
        let summary =
            json!({"part": part.to_string(), "remaining_parts": remaining, "written": written});
        return output::json(&summary);
    }
    let remaining: Vec<String> = remaining.iter().map(usize::to_string).collect();
    let mut text = entry("part", &format!("{part} is complete"));
    text.extend(written.map(|written| entry("written", &bytes(written))));
    output::text(&(text + &entry("remaining", &remaining.join(" "))))
}

/// Options for reading from a cluster.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ReadArgs {
    /// Maximum bytes per second to read from each partition, at least 1MiB [default: 64MiB].
    #[arg(
        long = "bytes-per-second",
        alias = "rate",
        value_name = "BYTES",
        value_parser = parse_amount
    )]
    rate: Option<u64>,
    /// Fail if a partition stays unavailable for this long.
    #[arg(
        long = "read-timeout",
        alias = "patience",
        value_name = "DURATION",
        value_parser = parse_duration,
        default_value = "2m"
    )]
    read_timeout: Duration,
}

#[derive(Debug, clap::Args)]
struct PruneArgs {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    /// Number of most recent backups to keep.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = whole::<usize>)]
    keep_last: usize,
    /// Number of daily backups to keep: the newest of each day.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = whole::<usize>)]
    keep_daily: usize,
    /// Number of weekly backups to keep: the newest of each week.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = whole::<usize>)]
    keep_weekly: usize,
    /// Show what would be deleted without deleting it.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
}

impl ReadArgs {
    /// Returns a source that reads from the cluster at `--endpoints`.
    pub fn source(self, globals: &Globals, stale: bool) -> Source {
        let options =
            ReadOptions { timeout: self.read_timeout, bytes_per_second: self.rate, stale };
        Source::new(globals.client(), options)
    }
}

pub async fn run(globals: &Globals, Args { action }: Args) -> Result<(), Failure> {
    match action {
        Action::Create(args) => create(globals, args).await,
        Action::Ls { target } => list(globals, &Target::open(&target)?).await,
        Action::Verify { target, name } => {
            let target = Target::open(&target)?;
            let on_interrupt =
                || Failure::interrupted("verification is incomplete, and nothing was changed");
            unless_interrupted(verify(globals, &target, name), on_interrupt).await
        }
        Action::Prune(args) => prune(globals, args).await,
    }
}

/// A backup as shown in the output.
#[derive(Debug, Serialize)]
struct BackupSummary {
    name: String,
    cluster: String,
    began_ms: u64,
    ended_ms: u64,
    #[serde(flatten)]
    content: ContentDigest,
    cut: CutKind,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    may_split_transactions: bool,
    /// Bytes written by this backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    written: Option<u64>,
    /// Partitions that may lack the newest writes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stale_partitions: Vec<u32>,
    /// Partitions whose keys are missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_partitions: Vec<u32>,
}

impl BackupSummary {
    fn new(name: String, manifest: &Manifest, written: Option<u64>) -> Self {
        let old = manifest.partitions.iter().filter(|it| it.may_be_old);
        Self {
            name,
            cluster: manifest.cluster.clone(),
            began_ms: manifest.began_ms,
            ended_ms: manifest.ended_ms,
            content: manifest.content,
            cut: manifest.cut,
            may_split_transactions: manifest.may_split_transactions,
            written,
            stale_partitions: old.map(|it| it.partition).collect(),
            missing_partitions: manifest.missing_partitions.clone(),
        }
    }
}

async fn create(globals: &Globals, args: CreateArgs) -> Result<(), Failure> {
    let target = Target::open_or_create(&args.target)?;
    let is_stale = args.stale || args.partial;
    let source = args.reading.source(globals, is_stale);
    let consistency = match (args.instant, args.per_partition || is_stale) {
        (true, _) => Consistency::Instant,
        (false, true) => Consistency::PerPartition,
        (false, false) => Consistency::Atomic,
    };
    let options = CreateOptions {
        is_full: args.full,
        is_partial: args.partial,
        consistency,
        job: args.workers.part.map(|part| Job { part, name: args.job.as_deref() }),
        concurrency: args.workers.concurrency(),
    };
    let cancelled = interruption(|| {
        Failure::interrupted("the backup was not created")
            .with_hint("run the same command again; it reuses the chunks already written")
    });
    let observer: Arc<dyn Observer> = Arc::new(Stderr);
    let created = match backup::create(source, &target, options, &observer, cancelled).await? {
        Finished::Backup(created) => *created,
        Finished::Part { remaining, written } => {
            output::note("There is no backup until the remaining parts are complete.");
            let part = args.workers.part.unwrap_or(Part::WHOLE);
            return print_part(globals, part, &remaining, Some(written));
        }
    };
    let summary = BackupSummary::new(created.name, &created.manifest, Some(created.written));
    warn_of_missing(&summary.missing_partitions);
    warn_of_split(&summary.name, &created.manifest);
    if !summary.stale_partitions.is_empty() {
        let partitions = count(summary.stale_partitions.len() as u64, "partition");
        output::note(&format!(
            "warning: {partitions} had no leader, so recent writes may be missing"
        ));
    }
    match globals.output {
        Format::Json => output::json(&summary),
        Format::Table => output::text(
            &[
                entry("backup", &summary.name),
                entry(
                    "records",
                    &format!("{}, {}", summary.content.records, bytes(summary.content.bytes)),
                ),
                entry("written", &bytes(created.written)),
                entry("read", &format!("{} to {}", utc(summary.began_ms), utc(summary.ended_ms))),
                entry("cut", describe_cut(summary.cut)),
            ]
            .concat(),
        ),
    }
}

fn describe_cut(cut: CutKind) -> &'static str {
    match cut {
        CutKind::None => "none: each partition is a snapshot of its own",
        CutKind::Atomic => "atomic: each transaction is whole or absent",
        CutKind::Instant => "instant: the whole cluster at one instant",
    }
}

/// Warns if a backup may have only a part of a transaction.
pub fn warn_of_split(name: &str, manifest: &Manifest) {
    if manifest.may_split_transactions {
        output::note(&format!("warning: backup {name} has no cut, so it may split transactions"));
    }
}

#[derive(Debug, Default, Serialize)]
struct Listed {
    backups: Vec<BackupSummary>,
    damaged: Vec<Damaged>,
    unfinished: Vec<LockInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unfinished_jobs: Vec<UnfinishedJob>,
}

/// A backup that cannot be fully restored.
#[derive(Debug, Serialize)]
struct Damaged {
    name: String,
    reason: String,
}

async fn list(globals: &Globals, target: &Target) -> Result<(), Failure> {
    let mut listed = Listed::default();
    let mut rows = Vec::new();
    for Entry { name, manifest: loaded, chunks_missing } in backup::list(target).await? {
        let state = match &loaded {
            Err(reason) => Some(reason.clone()),
            Ok(_) => (chunks_missing > 0)
                .then(|| format!("{} missing", count(chunks_missing as u64, "chunk"))),
        };
        let (records, size, cut) = match &loaded {
            Ok(Manifest { content, cut, .. }) => {
                (content.records.to_string(), bytes(content.bytes), cut.as_str())
            }
            Err(_) => Default::default(),
        };
        let description = match (&state, &loaded) {
            (None, Ok(manifest)) if !manifest.missing_partitions.is_empty() => {
                output::alarming("partial")
            }
            (None, Ok(manifest)) if manifest.may_split_transactions => {
                output::alarming("may split transactions")
            }
            (None, _) => Cell::new("complete"),
            (Some(missing), Ok(_)) => output::alarming(missing),
            // The reason is too long for the table; `verify` prints it.
            (Some(_), Err(_)) => output::alarming("unreadable"),
        };
        let (records, size, cut) = (Cell::new(records), Cell::new(size), Cell::new(cut));
        rows.push(vec![Cell::new(&name), description, records, size, cut]);
        if let Ok(manifest) = &loaded {
            listed.backups.push(BackupSummary::new(name.clone(), manifest, None));
        }
        listed.damaged.extend(state.map(|reason| Damaged { name, reason }));
    }
    listed.unfinished = backup::unfinished(target).await?;
    listed.unfinished_jobs = backup::unfinished_jobs(target).await?;
    if globals.output == Format::Json {
        return output::json(&listed);
    }
    match rows.is_empty() {
        true => output::note(&format!("no backups found in {target}")),
        false => {
            output::text(&globals.table(&["backup", "state", "records", "bytes", "cut"], rows))?
        }
    }
    listed.unfinished.iter().for_each(report_unfinished);
    listed.unfinished_jobs.iter().for_each(report_unfinished_job);
    Ok(())
}

fn report_unfinished_job(job: &UnfinishedJob) {
    let name = job.name.as_ref().map_or("a job".to_owned(), |name| format!("job {name}"));
    let remaining: Vec<_> = job.remaining_parts.iter().map(usize::to_string).collect();
    let state = match &remaining[..] {
        [] => "lacks only its manifest".to_owned(),
        [part] => format!("lacks part {part} of {}", job.parts),
        parts => format!("lacks parts {} of {}", parts.join(", "), job.parts),
    };
    output::note(&format!("unfinished: {name} {state}, last active at {}", utc(job.seen_ms)));
}

/// Reports a lock whose holder is still running or was killed. Unfinished work cannot be restored.
fn report_unfinished(lock: &LockInfo) {
    let (what, began, seen) = (lock.work.describe(), utc(lock.began_ms), utc(lock.seen_ms));
    output::note(&format!("unfinished: {what} since {began}, last active at {seen}"));
}

async fn verify(globals: &Globals, target: &Target, name: Option<String>) -> Result<(), Failure> {
    let names = match name {
        Some(name) => vec![name],
        None => backup::names(target).await?,
    };
    backup::unfinished(target).await?.iter().for_each(report_unfinished);
    backup::unfinished_jobs(target).await?.iter().for_each(report_unfinished_job);
    if names.is_empty() {
        let message = format!("no backups found in {target}");
        let hint = format!("kvctl backup create {target}");
        return Err(Failure::new(Exit::NotFound, message).with_hint(hint));
    }
    let (mut known, mut damaged, mut rows) = (KnownRanges::new(), Vec::new(), Vec::new());
    for name in &names {
        let found = match backup::load(target, name).await? {
            Err(reason) => vec![reason],
            Ok(manifest) => {
                warn_of_missing(&manifest.missing_partitions);
                warn_of_split(name, &manifest);
                let verified = backup::verify(target, &manifest, &mut known, &Stderr).await?;
                let lost = verified.records_lost;
                let affected = (lost > 0).then(|| format!("{lost} records affected"));
                let damages = verified.damages.iter().map(ToString::to_string);
                affected.into_iter().chain(damages).collect()
            }
        };
        let state = if found.is_empty() { Cell::new("ok") } else { output::alarming("damaged") };
        rows.push(vec![Cell::new(name), state]);
        damaged.extend(found.into_iter().map(|reason| Damaged { name: name.clone(), reason }));
    }
    match globals.output {
        Format::Json => output::json(&damaged)?,
        Format::Table => output::text(&output::whole_table(&["backup", "state"], rows))?,
    }
    let Some(first) = damaged.first() else { return Ok(()) };
    damaged.iter().for_each(|it| output::note(&format!("{}: {}", it.name, it.reason)));
    let message =
        format!("at least one backup is damaged and cannot be fully restored: {}", first.name);
    Err(Failure::new(Exit::CheckFailed, message).with_hint(
        "create a new backup with `kvctl backup create --full`, or restore the intact part with \
         `kvctl restore --skip-damaged`",
    ))
}

async fn prune(globals: &Globals, args: PruneArgs) -> Result<(), Failure> {
    let target = Target::open(&args.target)?;
    let PruneArgs { keep_last: last, keep_daily: daily, keep_weekly: weekly, .. } = args;
    let retention = Retention { last, daily, weekly };
    if retention == Retention::default() {
        let message =
            "specify which backups to keep, such as --keep-last 3 --keep-daily 7 --keep-weekly 4";
        return Err(Failure::usage(message));
    }
    let observer: Arc<dyn Observer> = Arc::new(Stderr);
    let mut pruned = backup::prune(&target, retention, true, &observer).await?;
    if !args.dry_run && (!pruned.deleted.is_empty() || pruned.chunks > 0) {
        let deleted = count(pruned.deleted.len() as u64, "backup");
        let consequence = format!(
            "This deletes {deleted} and {} of unreferenced chunks, and keeps {}.",
            bytes(pruned.bytes),
            count(pruned.kept.len() as u64, "backup")
        );
        output::confirm(&consequence, args.yes)?;
        pruned = backup::prune(&target, retention, false, &observer).await?;
    }
    match globals.output {
        Format::Json => output::json(&pruned),
        Format::Table => output::text(&description(&pruned)),
    }
}

fn description(pruned: &Pruned) -> String {
    let list = |names: &[String]| match names.is_empty() {
        true => "none".to_owned(),
        false => names.join(" "),
    };
    let freed = format!("{} in {}", bytes(pruned.bytes), count(pruned.chunks, "chunk"));
    [
        entry("deleted", &list(&pruned.deleted)),
        entry("kept", &list(&pruned.kept)),
        entry("freed", &freed),
    ]
    .concat()
}
