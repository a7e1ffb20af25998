//! The flag `--at` of `restore`, `backup export` and `undo`.

use backup::{Backup, IncompletePoints, Newest, PointRequest, Reader};
use backup_format::CutKind;
use kvapi::moment::utc_millis;
use serde::Serialize;

use super::create::describe_cut;
use super::warn_of_gaps;
use crate::exit::Failure;
use crate::output::{self, count, span, utc};
use crate::past_time::PastTime;

/// A time further in the future is a slip, such as a wrong time zone, and would select the state after the accident.
const FUTURE_MS_MAX: u64 = 60_000;
/// A point that is this much earlier than the requested time gets a warning.
const EARLIER_MS_MAX: u64 = 120_000;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct PointArgs {
    /// Use the last recovery point or backup up to this time: 2026-01-31T22:00:00Z, a Unix time, `10m ago` or `latest`.
    #[arg(long, value_name = "TIME", value_parser = PastTime::parse_with_unit)]
    pub at: Option<PastTime>,
    /// Also use points and backups that may lack writes or split transactions.
    #[arg(long)]
    pub allow_incomplete: bool,
}

/// Where a command looks for its data.
#[derive(Clone, Copy, Debug, Default)]
pub struct Origin<'a> {
    /// The name of a backup.
    pub name: Option<&'a str>,
    /// Chooses among the backups of several clusters.
    pub cluster: Option<&'a str>,
    /// The cluster's time. Without a cluster, ages count back from the target's time.
    pub now_ms: Option<u64>,
    /// Whether the command's other flags rule out incomplete points.
    pub needs_complete: bool,
}

/// The time that was really used, for JSON output.
#[derive(Debug, Serialize)]
pub struct UsedTime {
    pub time: String,
    began_ms: u64,
    ended_ms: u64,
}

impl PointArgs {
    /// Like [`PointArgs::open`], but without a name or a time it opens the newest complete state.
    pub async fn open_or_newest(
        self,
        reader: &Reader,
        origin: Origin<'_>,
    ) -> Result<Backup, Failure> {
        if self.at.is_some() {
            return self.open(reader, origin).await;
        }

        if origin.name.is_some() {
            let backup = reader.open(origin.name, origin.cluster).await?;
            describe(&backup);
            warn_of_newer_points(&backup).await;
            return Ok(backup);
        }

        if self.allow_incomplete {
            return Self { at: Some(PastTime::Latest), ..self }.open(reader, origin).await;
        }

        let Newest { backup, skipped_points } = reader.open_newest().await?;
        describe(&backup);
        if skipped_points > 0 {
            output::note(&format!(
                "warning: skipped {} after that time, as incomplete or damaged; --allow-incomplete \
                 uses the incomplete points",
                count(skipped_points as u64, "recovery point")
            ));
        }
        Ok(backup)
    }

    /// Opens a backup or a recovery point, and says which time it has and what it may lack.
    pub async fn open(self, reader: &Reader, origin: Origin<'_>) -> Result<Backup, Failure> {
        let Some(at) = self.at else { return open_backup(reader, origin).await };

        let now_ms = match origin.now_ms {
            Some(now_ms) => Some(now_ms),
            None => reader.read_clock().await.map(|clock| clock.now_ms()),
        };
        let requested_ms = at.resolve(now_ms.unwrap_or_else(kvapi::moment::now_ms));

        let at_ms = matches!(at, PastTime::UnixMs(_) | PastTime::AgeMs(_)).then_some(requested_ms);
        let opened = reader.open_at(self.request(at_ms, origin)).await;

        // A point that was saved while the clock was ahead has a time in the future.
        let is_exact = opened.as_ref().is_ok_and(|backup| backup.times_ms().1 == requested_ms);
        if let Some(now_ms) =
            now_ms.filter(|now_ms| requested_ms > now_ms + FUTURE_MS_MAX && !is_exact)
        {
            let message =
                format!("{} is in the future: it is {} now", utc(requested_ms), utc(now_ms));
            return Err(Failure::usage(message)
                .with_hint("check the time zone, or pass `latest` or the exact time of a point"));
        }

        let backup = opened?;
        describe(&backup);
        if let earlier_ms @ EARLIER_MS_MAX.. = requested_ms.saturating_sub(backup.times_ms().0)
            && at != PastTime::Latest
        {
            output::note(&format!(
                "warning: that is up to {} earlier than requested",
                span(earlier_ms)
            ));
        }
        Ok(backup)
    }

    pub fn request(self, at_ms: Option<u64>, origin: Origin<'_>) -> PointRequest<'_> {
        let incomplete = match (self.allow_incomplete, origin.needs_complete) {
            (true, _) => IncompletePoints::Use,
            (false, false) => IncompletePoints::Skip,
            (false, true) => IncompletePoints::Unusable,
        };
        PointRequest { at_ms, base: origin.name, cluster: origin.cluster, incomplete }
    }

    /// Rejects an age, which would give each worker another point.
    pub fn require_absolute(self) -> Result<(), Failure> {
        match self.at {
            Some(PastTime::AgeMs(_) | PastTime::Now | PastTime::Latest) => {
                Err(Failure::usage("with --part, --at needs a time such as 2026-01-31T22:00:00Z"))
            }
            Some(PastTime::UnixMs(_)) | None => Ok(()),
        }
    }
}

impl UsedTime {
    pub fn of(backup: &Backup) -> Self {
        let (began_ms, ended_ms) = backup.times_ms();
        Self { time: utc_millis(ended_ms), began_ms, ended_ms }
    }
}

async fn open_backup(reader: &Reader, origin: Origin<'_>) -> Result<Backup, Failure> {
    let backup = reader.open(origin.name, origin.cluster).await?;

    if origin.name.is_none() {
        warn_of_newer_points(&backup).await;
    }
    warn_of_gaps(&backup.name, &backup.manifest);
    Ok(backup)
}

async fn warn_of_newer_points(backup: &Backup) {
    if let Some(at_ms) = backup::newest_point_ms(backup).await {
        output::note(&format!(
            "warning: recovery points up to {} are newer than this backup; --at uses them",
            utc(at_ms)
        ));
    }
}

fn describe(backup: &Backup) {
    let UsedTime { time, began_ms, .. } = UsedTime::of(backup);
    match &backup.changes {
        Some(changes) => {
            output::note(&format!("using the recovery point of {time}"));
            if let stale @ 1.. = changes.point.stale_partitions.len() {
                output::note(&format!(
                    "warning: {} may lack writes",
                    count(stale as u64, "partition")
                ));
            }
            if changes.point.may_split_transactions {
                output::note("warning: this point may split transactions");
            }
        }
        None => {
            output::note(&format!(
                "using the backup that was read from {} to {time}",
                utc_millis(began_ms)
            ));
            warn_of_gaps(&backup.name, &backup.manifest);
        }
    }

    let cut = backup.changes.as_ref().map_or(backup.manifest.cut, |changes| changes.point.cut);
    if cut != CutKind::Instant {
        output::note(&format!("its cut is {}", describe_cut(cut)));
    }
}
