//! `kvctl backup prune`.

use std::path::PathBuf;
use std::time::Duration;

use backup::{PruneOptions, Pruned, Target};
use backup_format::retention::Retention;

use super::KeyFile;
use super::keep_within::KeepWithin;
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::whole;
use crate::interrupts::Interrupts;
use crate::libraries::Stderr;
use crate::output::{self, Format, bytes, count, entry};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Number of most recent backups to keep.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = whole::<usize>)]
    keep_last: usize,
    /// Number of daily backups to keep: the newest of each day.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = whole::<usize>)]
    keep_daily: usize,
    /// Number of weekly backups to keep: the newest of each week.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = whole::<usize>)]
    keep_weekly: usize,
    /// Keep the backups and recovery points of this period before the newest one, such as 2d or 90min.
    #[arg(long, value_name = "DURATION")]
    keep_within: Option<KeepWithin>,
    /// How long to wait for a backup or another prune to finish.
    #[arg(long, value_name = "DURATION", value_parser = kvinput::value::duration, default_value = "1m")]
    lock_timeout: Duration,
    /// Show what would be deleted without deleting it.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let target = args.encryption.open(&args.target).await?;
    let Args { keep_last: last, keep_daily: daily, keep_weekly: weekly, lock_timeout, .. } = args;

    let mut within_ms = 0;
    if let Some(KeepWithin { period, warning }) = &args.keep_within {
        warning.iter().for_each(|warning| output::note(warning));
        within_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
    }

    let retention = Retention { last, daily, weekly, within_ms };
    if retention == Retention::default() {
        return Err(Failure::usage(
            "specify which backups to keep, such as --keep-last 3 --keep-daily 7 --keep-weekly 4",
        ));
    }
    let mut interrupts = Interrupts::listen()?;
    let options = PruneOptions { retention, is_dry_run: true, confirmed: None, lock_timeout };
    let mut pruned = prune(&target, options, &mut interrupts).await?;
    if !args.dry_run && (!pruned.deleted.is_empty() || pruned.chunks + pruned.change_files > 0) {
        let consequence = format!(
            "This deletes {} and {} of unreferenced chunks{}, and keeps {}.",
            count(pruned.deleted.len() as u64, "backup"),
            bytes(pruned.bytes),
            change_files(&pruned),
            count(pruned.kept.len() as u64, "backup")
        );
        output::confirm_or_interrupt(&consequence, args.yes, &mut interrupts).await?;
        let confirmed = (!args.yes).then_some(&pruned.deleted[..]);
        pruned = prune(
            &target,
            PruneOptions { is_dry_run: false, confirmed, ..options },
            &mut interrupts,
        )
        .await?;
    }
    for (name, protection) in &pruned.protected {
        output::note(&format!("{name} is kept because {}", protection.describe()));
    }
    for (name, state) in &pruned.incomplete {
        output::note(&format!(
            "warning: {name} is {}, and does not count as a complete backup",
            state.as_str()
        ));
    }
    if args.dry_run {
        output::note("This is a dry run, so nothing is deleted.");
    }
    match globals.output {
        Format::Json => output::json(&pruned),
        Format::Table => output::text(&description(&pruned)),
    }
}

async fn prune(
    target: &Target,
    options: PruneOptions<'_>,
    interrupts: &mut Interrupts,
) -> Result<Pruned, Failure> {
    let cancelled = async {
        interrupts.next().await;
        Failure::interrupted("the prune is incomplete").with_hint("run the same command again")
    };
    backup::prune(target, options, &Stderr::shared(), cancelled).await
}

fn change_files(pruned: &Pruned) -> String {
    match pruned.change_files {
        0 => String::new(),
        files => {
            format!(", plus {} in {}", bytes(pruned.change_bytes), count(files, "change file"))
        }
    }
}

fn description(pruned: &Pruned) -> String {
    let list = |names: &[String]| match names.is_empty() {
        true => "none".to_owned(),
        false => names.join(" "),
    };
    let freed = format!("{} in {}", bytes(pruned.bytes), count(pruned.chunks, "chunk"))
        + &change_files(pruned);
    [
        entry("deleted", &list(&pruned.deleted)),
        entry("kept", &list(&pruned.kept)),
        entry("freed", &freed),
    ]
    .concat()
}
