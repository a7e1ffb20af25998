//! `kvctl backup follow`.

use std::path::PathBuf;
use std::time::Duration;

use backup::{FollowOptions, Saved};
use backup_format::CutKind;
use kvapi::moment::utc_millis;
use serde_json::json;

use super::create::consistency_of;
use super::{KeyFile, ReadArgs};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::parse_duration;
use crate::interrupts::Interrupts;
use crate::libraries::Stderr;
use crate::output::{self, Format, count};

const INTERVALS: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Args)]
#[command(mut_arg("read_timeout", |it| it.help("How long a base backup waits for an unavailable partition")))]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Time between recovery points.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "30s")]
    interval: Duration,
    /// Take a new base backup if the newest backup is this old.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "7d", conflicts_with = "once")]
    base_interval: Duration,
    /// Take an instant cut for every point, even if that holds writes for over 0.5% of the time.
    #[arg(long, conflicts_with = "atomic")]
    instant: bool,
    /// Hold only transactions for cuts; points and bases can have a later write without an earlier one.
    #[arg(long)]
    atomic: bool,
    /// Save one recovery point now, and exit.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    reading: ReadArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    if !INTERVALS.contains(&args.interval) {
        return Err(Failure::usage("--interval must be between 10ms and 1d"));
    }

    let target = args.encryption.open_or_create(&args.target).await?;
    let options = FollowOptions {
        interval: args.interval,
        base_interval: args.base_interval,
        consistency: consistency_of(args.instant, args.atomic),
        is_once: args.once,
    };

    let source = args.reading.source(globals, false);
    let mut interrupts = Interrupts::listen()?;
    let print = |saved: &Saved| {
        // A closed or full log must not stop the backup.
        if saved.point.base.is_some() && (!args.once || saved.point.is_complete()) {
            let _ = output::raw(line(saved, globals.output).as_bytes());
        }
    };

    let interrupted =
        backup::follow(source, (&target, options), &Stderr::shared(), print, interrupts.next())
            .await?;
    match interrupted {
        Some(()) if args.once => Err(Failure::interrupted("no recovery point was saved")),
        Some(()) | None => Ok(()),
    }
}

fn line(Saved { point, records }: &Saved, format: Format) -> String {
    let time = utc_millis(point.ended_ms);
    let state = match point.stale_partitions.len() as u64 {
        0 if point.may_split_transactions => "; incomplete: may split transactions".to_owned(),
        0 if point.cut == CutKind::Instant => String::new(),
        0 => format!("; cut: {}", point.cut.as_str()),
        stale => format!("; incomplete: {} may lack writes", count(stale, "partition")),
    };
    match format {
        Format::Table => format!("{time}  {} saved{state}\n", count(*records, "change")),
        Format::Json => {
            let line = json!({
                "time": time,
                "number": point.number,
                "began_ms": point.began_ms,
                "ended_ms": point.ended_ms,
                "changes": records,
                "base": point.base.as_ref().map(|it| &it.name),
                "cut": point.cut,
                "is_complete": point.is_complete(),
                "stale_partitions": point.stale_partitions,
            });
            format!("{line}\n")
        }
    }
}
