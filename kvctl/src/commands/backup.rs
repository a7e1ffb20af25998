//! `kvctl backup`, and the options that it shares with `restore`, `undo` and `mirror`.

mod access;
mod create;
mod export;
mod follow;
mod keep;
mod keep_within;
mod keys;
mod list;
mod point;
mod prune;
mod stop_recording;
mod summary;
mod verify;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use backup::{Keys, Part, ReadOptions, Reader, Source, Target};
use backup_format::Manifest;
use serde_json::json;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{key_of, parse_amount, parse_duration, within};
use crate::interrupts::unless_interrupted;
use crate::libraries::Stderr;
use crate::listing::warn_of_missing;
use crate::output::{self, Format, bytes, count, entry};

pub use access::{AccessArgs, AccessSummary};
pub use keys::KeyFile;
pub use point::{Origin, PointArgs, UsedTime};

/// Arguments of `backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Back up the whole cluster, writing only the changes since the last backup.
    Create(create::Args),
    /// Save changes continuously, so that you can restore to a point in time.
    Follow(follow::Args),
    /// Stop recording changes in the cluster, after you have stopped `follow` for good.
    StopRecording(stop_recording::Args),
    /// List the backups and recovery points in a directory or bucket.
    Ls(list::Args),
    /// Read backups in full and verify their checksums.
    Verify(verify::Args),
    /// Print a backup's keys as JSON Lines, without a cluster.
    Export(export::Args),
    /// Protect a backup from `prune`.
    Keep(keep::Args),
    /// Delete old backups; the retention flags apply to each cluster separately.
    Prune(prune::Args),
    /// Encrypt a new backup location; a missing key file is created.
    Init(keys::Encrypted),
    /// Manage the keys of an encrypted backup location.
    #[command(subcommand)]
    Key(keys::Action),
}

/// Options that select keys from a backup.
#[derive(Debug, clap::Args)]
pub struct KeyArgs {
    /// Use only the keys with this prefix. Without a tag such as {user7}, the whole backup is read.
    #[arg(long, conflicts_with = "key")]
    prefix: Option<OsString>,
    /// Use only this key.
    #[arg(long)]
    key: Option<OsString>,
    /// Skip damaged chunks and use the rest of the backup.
    #[arg(long)]
    pub skip_damaged: bool,
}

impl KeyArgs {
    pub fn keys(&self) -> Result<Option<Keys>, Failure> {
        let key = self.key.clone().map(|it| key_of(it, false)).transpose()?;
        Ok(key
            .map(Keys::One)
            .or_else(|| Some(Keys::Prefix(self.prefix.clone()?.into_vec().into()))))
    }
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
        value_name = "BYTES",
        value_parser = parse_amount
    )]
    rate: Option<u64>,
    /// Fail if a partition stays unavailable for this long.
    #[arg(
        long = "read-timeout",
        value_name = "DURATION",
        value_parser = parse_duration,
        default_value = "2m"
    )]
    read_timeout: Duration,
}

impl ReadArgs {
    /// Returns a source that reads from the cluster at `--endpoints`.
    pub fn source(self, globals: &Globals, stale: bool) -> Source {
        let options =
            ReadOptions { timeout: self.read_timeout, bytes_per_second: self.rate, stale };
        Source::new(globals.client(), options, Stderr::shared())
    }
}

pub async fn run(globals: &Globals, Args { action }: Args) -> Result<(), Failure> {
    match action {
        Action::Create(args) => create::run(globals, args).await,
        Action::Follow(args) => follow::run(globals, args).await,
        Action::StopRecording(args) => stop_recording::run(globals, args).await,
        Action::Ls(args) => list::run(globals, args).await,
        Action::Verify(args) => verify::run(globals, args).await,
        Action::Export(args) => export::run(args).await,
        Action::Keep(args) => keep::run(globals, args).await,
        Action::Prune(args) => prune::run(globals, args).await,
        Action::Init(args) => keys::init(globals, args).await,
        Action::Key(action) => keys::run(globals, action).await,
    }
}

/// Runs `work` with a reader, and removes the reader's pin afterward, also after a signal.
pub async fn with_reader<T>(
    target: &Target,
    interrupted: Failure,
    work: impl AsyncFnOnce(&Reader) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let reader = Reader::new(target, &Stderr::shared());
    let done = unless_interrupted(Box::pin(work(&reader)), || interrupted).await;
    reader.close().await;
    done
}

/// Warns of what a backup may lack, even if its files are intact.
pub fn warn_of_gaps(name: &str, manifest: &Manifest) {
    warn_of_missing(&manifest.missing_partitions);
    if let stale @ 1.. = manifest.stale_partitions().len() {
        let partitions = count(stale as u64, "partition");
        output::note(&format!(
            "warning: backup {name} is stale: {partitions} had no leader or differing replicas, so values may be \
             outdated or wrong"
        ));
    }
    if manifest.may_split_transactions {
        output::note(&format!("warning: backup {name} has no cut, so it may split transactions"));
    }
}

/// Fails if damaged ranges were skipped. `what` is a participle, such as `restored`.
pub fn fail_if_lost(records: u64, what: &str) -> Result<(), Failure> {
    if records == 0 {
        return Ok(());
    }
    let message =
        format!("up to {records} records were not {what} because their files are damaged");
    Err(Failure::new(Exit::CheckFailed, message)
        .with_hint("an older backup may contain them: use `kvctl undo` or `kvctl backup export`"))
}
