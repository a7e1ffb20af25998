//! Continuous backups, and restores and undos to a point in time.

mod chaos;
mod clocks;
mod follower;
mod newest;
mod recording;
mod resume;
mod retention;
mod seeded;
mod undo;

use std::path::PathBuf;

use anyhow::{Context, ensure};
use kvapi::moment::now_ms;
use serde_json::Value;

use crate::backup_faults::site::{Ended, Running, Site};

const ONCE: &str = "backup follow T --once";
const FOLLOW: &str = "backup follow T --interval 500ms -o json";

fn time_of(point: &Value) -> anyhow::Result<String> {
    Ok(point["time"].as_str().context("no time")?.to_owned())
}

/// Saves a point, and returns its time.
async fn save(site: &Site) -> anyhow::Result<String> {
    time_of(&site.json(ONCE).await?)
}

/// Waits for a point that has all writes so far.
async fn next_point(follower: &mut Running) -> anyhow::Result<Value> {
    let now_ms = now_ms();
    follower
        .wait_json(|it| it["began_ms"].as_u64() > Some(now_ms) && it["is_complete"] == true)
        .await
}

async fn check_newest(site: &Site) -> anyhow::Result<()> {
    ensure!(site.exported("backup export T --at now").await? == site.contents().await?);
    Ok(())
}

/// Returns the states of the periods in a listing, oldest first.
async fn periods(site: &Site) -> anyhow::Result<String> {
    let listed = site.json("backup ls T").await?;
    let periods = listed["recovery_points"].as_array().into_iter().flatten();
    Ok(periods.filter_map(|it| it["state"].as_str()).collect::<Vec<_>>().join(" "))
}

/// Returns the rest of a hint after `start`, up to a backquote or the end.
fn advice(ended: &Ended, start: &str) -> anyhow::Result<String> {
    let text = ended.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    let (_, rest) = text.rsplit_once(start).with_context(|| format!("no `{start}`: {text}"))?;
    Ok(rest.split('`').next().unwrap_or_default().to_owned())
}

/// Returns the change files without their parts and marks, oldest first.
fn change_files(site: &Site) -> Vec<PathBuf> {
    site.files("T/changes")
        .into_iter()
        .filter(|it| it.file_name().is_some_and(|it| it.len() == 12))
        .collect()
}
