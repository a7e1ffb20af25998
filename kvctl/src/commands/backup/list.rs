//! `kvctl backup ls`.

use std::path::PathBuf;

use backup::{Entry, Health, LockInfo, Period, PeriodState, State, UnfinishedJob};
use comfy_table::Cell;
use kvapi::moment::utc_millis;
use serde::Serialize;

use super::KeyFile;
use super::summary::{BackupSummary, Damaged, report_unfinished, report_unfinished_job};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes, count, utc};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Show the result and date of each backup's last check, instead of listing all chunks.
    #[arg(long)]
    quick: bool,
}

#[derive(Debug, Serialize)]
struct Listed {
    backups: Vec<ListedBackup>,
    damaged: Vec<Damaged>,
    unfinished: Vec<LockInfo>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unfinished_jobs: Vec<UnfinishedJob>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    recovery_points: Vec<Period>,
}

#[derive(Debug, Serialize)]
struct ListedBackup {
    #[serde(flatten)]
    summary: BackupSummary,
    state: &'static str,
    /// Only if the chunks have just been listed.
    #[serde(flatten)]
    health: Option<Health>,
    /// Only in a quick listing.
    #[serde(skip_serializing_if = "Option::is_none")]
    checked_ms: Option<u64>,
    verified_ms: Option<u64>,
    is_kept: bool,
}

pub async fn run(
    globals: &Globals,
    Args { target, encryption, quick }: Args,
) -> Result<(), Failure> {
    let target = encryption.open(&target).await?;
    let (entries, unfinished, unfinished_jobs) = tokio::try_join!(
        backup::list(&target, quick),
        backup::unfinished(&target),
        backup::unfinished_jobs(&target)
    )?;
    let recovery_points = backup::periods(&target, &entries, quick).await?;

    if globals.output == Format::Json {
        let backups = entries.iter().filter_map(|entry| listed(entry, quick)).collect();
        let damaged = entries
            .iter()
            .filter_map(|entry| Some(Damaged { name: entry.name.clone(), reason: damage(entry)? }))
            .collect();
        return output::json(&Listed {
            backups,
            damaged,
            unfinished,
            unfinished_jobs,
            recovery_points,
        });
    }

    let columns: &[&str] = if quick {
        &["backup", "state", "checked"]
    } else {
        &["backup", "state", "records", "bytes", "cut"]
    };
    match entries.is_empty() {
        true => output::note(&format!("no backups found in {target}")),
        false => {
            let rows = entries.iter().map(|entry| row(entry, quick)).collect();
            output::text(&globals.table(columns, rows))?;
        }
    }

    for periods in recovery_points.chunk_by(|one, next| one.cluster == next.cluster) {
        let table = output::whole_table(
            &["from", "to", "state", "points"],
            periods.iter().map(period_row).collect(),
        );
        output::text(&format!("\nRecovery points of cluster {}:\n{table}", periods[0].cluster))?;
    }

    for Entry { name, .. } in entries.iter().filter(|entry| entry.is_kept) {
        output::note(&format!("kept: {name} is never pruned"));
    }
    unfinished.iter().for_each(report_unfinished);
    unfinished_jobs.iter().for_each(report_unfinished_job);
    Ok(())
}

fn period_row(Period { from_ms, to_ms, state, points, .. }: &Period) -> Vec<Cell> {
    let state = if *state == PeriodState::Complete {
        Cell::new(state.describe())
    } else {
        output::alarming(state.describe())
    };
    vec![Cell::new(utc_millis(*from_ms)), Cell::new(utc_millis(*to_ms)), state, Cell::new(points)]
}

fn listed(entry: &Entry, is_quick: bool) -> Option<ListedBackup> {
    let manifest = entry.manifest.as_ref().ok()?;
    let state = State::of(manifest, entry.health.unwrap_or_default());
    Some(ListedBackup {
        summary: BackupSummary::new(entry.name.clone(), manifest, None),
        state: if entry.health.is_none() && state == State::Complete {
            "unchecked"
        } else {
            state.as_str()
        },
        health: entry.health.filter(|_| !is_quick),
        checked_ms: entry.health.and(entry.verdict).filter(|_| is_quick).map(|it| it.checked_ms),
        verified_ms: entry.verdict.and_then(|it| it.verified_ms),
        is_kept: entry.is_kept,
    })
}

fn damage(entry: &Entry) -> Option<String> {
    let of_chunks = || {
        let health = entry.health.filter(|it| !it.is_intact())?;
        let counts = [(health.chunks_missing, "missing"), (health.chunks_damaged, "damaged")]
            .into_iter()
            .filter(|(it, _)| *it > 0);
        Some(
            counts
                .map(|(chunks, what)| format!("{} {what}", count(chunks as u64, "chunk")))
                .collect::<Vec<_>>()
                .join(", "),
        )
    };
    entry.manifest.as_ref().err().cloned().or_else(of_chunks)
}

fn row(entry: &Entry, is_quick: bool) -> Vec<Cell> {
    let (Ok(manifest), Some(listed)) = (&entry.manifest, listed(entry, is_quick)) else {
        // The reason is too long for the table; `verify` prints it.
        return [
            vec![Cell::new(&entry.name), output::alarming("unreadable")],
            vec![Cell::new(""); if is_quick { 1 } else { 3 }],
        ]
        .concat();
    };
    let state = match damage(entry) {
        Some(damage) => output::alarming(&damage),
        None if listed.state != State::Complete.as_str() => output::alarming(listed.state),
        None if manifest.may_split_transactions => output::alarming("may split transactions"),
        None => Cell::new(listed.state),
    };
    let rest = match is_quick {
        true => vec![listed.checked_ms.map(utc).unwrap_or_default()],
        false => vec![
            manifest.content.records.to_string(),
            bytes(manifest.content.bytes),
            manifest.cut.as_str().to_owned(),
        ],
    };
    [Cell::new(&entry.name), state].into_iter().chain(rest.into_iter().map(Cell::new)).collect()
}
