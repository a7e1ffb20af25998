//! `kvctl backup create`.

use std::path::PathBuf;
use std::time::Duration;

use backup::{Consistency, CreateOptions, Created, Finished, Job, Part};
use backup_format::CutKind;
use backup_format::layout::FileSizes;

use super::summary::BackupSummary;
use super::{KeyFile, ReadArgs, WorkerArgs, print_part, warn_of_gaps};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::within;
use crate::interrupts::interruption;
use crate::libraries::Stderr;
use crate::output::{self, Format, bytes, entry, utc};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`. Several clusters can share a location.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Create a full backup instead of an incremental one, and rewrite damaged chunks.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    reading: ReadArgs,
    /// Fail instead of falling back to an atomic cut, if the default instant cut is not possible.
    #[arg(long, conflicts_with_all = ["atomic", "per_partition", "stale", "partial"])]
    instant: bool,
    /// Hold only transactions for the cut; the backup can have a later write without an earlier one.
    #[arg(long, conflicts_with_all = ["per_partition", "stale", "partial"])]
    atomic: bool,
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
    /// How long to wait for a prune to finish.
    #[arg(long, value_name = "DURATION", value_parser = kvinput::value::duration, default_value = "1h")]
    lock_timeout: Duration,
    /// Smaller ranges and pages give a test's data the structure of a large backup.
    #[arg(long, hide = true, default_value_t = FileSizes::DEFAULT.range_bytes as u32, value_parser = within(1, FileSizes::DEFAULT.range_bytes as u32))]
    range_bytes: u32,
    #[arg(long, hide = true, default_value_t = FileSizes::DEFAULT.page_ranges as u32, value_parser = within(1, FileSizes::DEFAULT.page_ranges as u32))]
    page_ranges: u32,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let target = args.encryption.open_or_create(&args.target).await?;
    let is_stale = args.stale || args.partial;
    let source = args.reading.source(globals, is_stale);

    let consistency = match args.per_partition || is_stale {
        true => Consistency::PerPartition,
        false => consistency_of(args.instant, args.atomic),
    };
    let options = CreateOptions {
        is_full: args.full,
        is_partial: args.partial,
        consistency,
        job: args.workers.part.map(|part| Job { part, name: args.job.as_deref() }),
        concurrency: args.workers.concurrency(),
        lock_timeout: args.lock_timeout,
        sizes: FileSizes {
            range_bytes: args.range_bytes as usize,
            page_ranges: args.page_ranges as usize,
        },
    };

    let cancelled = interruption(|| {
        Failure::interrupted("the backup was not created")
            .with_hint("run the same command again; it reuses the chunks already written")
    });
    let observer = Stderr::shared();
    let finished = backup::create(source, &target, options, &observer, cancelled).await?;
    let Created { name, manifest, written } = match finished {
        Finished::Backup(created) => created,
        Finished::Part { remaining, written } => {
            output::note("There is no backup until the remaining parts are complete.");
            let part = args.workers.part.unwrap_or(Part::WHOLE);
            return print_part(globals, part, &remaining, Some(written));
        }
    };

    warn_of_gaps(&name, &manifest);
    match globals.output {
        Format::Json => output::json(&BackupSummary::new(name, &manifest, Some(written))),
        Format::Table => {
            let records =
                format!("{}, {}", manifest.content.records, bytes(manifest.content.bytes));
            let period = format!("{} to {}", utc(manifest.began_ms), utc(manifest.ended_ms));
            let lines = [
                entry("backup", &name),
                entry("records", &records),
                entry("written", &bytes(written)),
                entry("read", &period),
                entry("cut", describe_cut(manifest.cut)),
            ];
            output::text(&lines.concat())
        }
    }
}

/// Returns the consistency for the flags `--instant` and `--atomic`.
pub fn consistency_of(is_instant: bool, is_atomic: bool) -> Consistency {
    match (is_instant, is_atomic) {
        (true, _) => Consistency::Instant,
        (false, true) => Consistency::Atomic,
        (false, false) => Consistency::PreferInstant,
    }
}

pub fn describe_cut(cut: CutKind) -> &'static str {
    match cut {
        CutKind::None => "none: each partition is a snapshot of its own",
        CutKind::Atomic => "atomic: each transaction is whole or absent",
        CutKind::Instant => "instant: the whole cluster at one instant",
    }
}

fn parse_job(text: &str) -> Result<String, String> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    match (1..=80).contains(&text.len()) && text.bytes().all(is_legal) {
        true => Ok(text.to_owned()),
        false => Err("expected 1 to 80 letters, digits, `-` or `_`".to_owned()),
    }
}
