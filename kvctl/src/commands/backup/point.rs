//! The flag `--at` of `restore`, `backup export` and `undo`.

use backup::{Backup, PointRequest, Reader};
use kvapi::moment::utc_millis;
use serde::Serialize;

use super::warn_of_gaps;
use crate::exit::Failure;
use crate::output::{self, count, span, utc};
use crate::past_time::PastTime;

/// A time further in the future is a slip, such as a wrong time zone, and would select the state after the accident.
const FUTURE_MS_MAX: u64 = 60_000;
/// A point that is this much earlier than the requested time gets a warning.
pub const EARLIER_MS_MAX: u64 = 120_000;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct PointArgs {
    /// Use the last recovery point or backup up to this time: 2026-01-31T22:00:00Z, `10m ago` or `now`.
    #[arg(long, value_name = "TIME")]
    pub at: Option<PastTime>,
    /// With --at: also use points that may lack writes or split transactions.
    #[arg(long, requires = "at")]
    pub allow_incomplete: bool,
}

/// The time that was really used, for JSON output.
#[derive(Debug, Serialize)]
pub struct UsedTime {
    pub time: String,
    began_ms: u64,
    ended_ms: u64,
}

impl PointArgs {
    /// Opens a backup or a recovery point, and says which time it has and what it may lack. `now_ms` is the cluster's time.
    pub async fn open(
        self,
        reader: &Reader,
        name: Option<&str>,
        cluster: Option<&str>,
        now_ms: Option<u64>,
    ) -> Result<Backup, Failure> {
        let Some(at) = self.at else {
            let backup = reader.open(name, cluster).await?;
            if name.is_none()
                && let Some(at_ms) = backup::newest_point_ms(&backup).await
            {
                output::note(&format!(
                    "warning: recovery points up to {} are newer than this backup; --at uses them",
                    utc(at_ms)
                ));
            }
            warn_of_gaps(&backup.name, &backup.manifest);
            return Ok(backup);
        };
        let (now_ms, is_known) = match now_ms {
            Some(now_ms) => (now_ms, true),
            None => reader
                .read_clock()
                .await
                .map_or((kvapi::moment::now_ms(), false), |it| (it.now_ms(), true)),
        };
        let requested_ms = at.resolve(now_ms);
        if is_known && requested_ms > now_ms + FUTURE_MS_MAX {
            return Err(Failure::usage(format!(
                "{} is in the future: it is {} now",
                utc(requested_ms),
                utc(now_ms)
            ))
            .with_hint("check the time zone, or pass `now`"));
        }
        let at_ms = if at == PastTime::AgeMs(0) { now_ms + FUTURE_MS_MAX } else { requested_ms };
        let backup = reader
            .open_at(PointRequest {
                at_ms,
                base: name,
                cluster,
                allow_incomplete: self.allow_incomplete,
            })
            .await?;
        describe(&backup, requested_ms);
        Ok(backup)
    }

    /// Rejects an age, which would give each worker another point.
    pub fn require_absolute(self) -> Result<(), Failure> {
        match self.at {
            Some(PastTime::AgeMs(_)) => {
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

fn describe(backup: &Backup, requested_ms: u64) {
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
    if let earlier_ms @ EARLIER_MS_MAX.. = requested_ms.saturating_sub(began_ms) {
        output::note(&format!(
            "warning: that is up to {} earlier than requested",
            span(earlier_ms)
        ));
    }
}
