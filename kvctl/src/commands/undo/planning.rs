//! Writes the plan of an undo.

use std::path::Path;

use backup::undo::{self, ExpiredValues, Plan, PlanWriter, UndoOptions};
use backup::{Backup, Keys, Part, Reader, Selection};
use futures_util::future::join_all;
use kvapi::Client;
use kvapi::history::ClusterPin;

use super::period::PeriodUndo;
use super::print::Document;
use super::{Args, NOTHING_CHANGED};
use crate::commands::backup::{Origin, UsedTime};
use crate::exit::{Exit, Failure};
use crate::interrupts::unless_interrupted;
use crate::libraries::Stderr;
use crate::output::{self, utc};

/// Writes the plan, unless it is given, and describes it.
pub async fn make_plan(client: &Client, args: &Args, path: &Path) -> Result<Document, Failure> {
    let interrupted = || Failure::interrupted(NOTHING_CHANGED);
    if let Some(undone) = &args.revert {
        return unless_interrupted(reverse(client, undone, path), interrupted).await;
    }
    let (Some(target), Some(keys)) = (&args.target, &args.selection.keys()?) else {
        return Ok(Document::default());
    };

    // Each point of a period may build on another backup, which needs a pin of its own.
    let target = args.encryption.open(target).await?;
    let readers = std::array::from_fn(|_| Reader::new(&target, &Stderr::shared()));

    let document =
        unless_interrupted(Box::pin(compare(client, args, keys, &readers, path)), interrupted)
            .await;
    join_all(readers.iter().map(Reader::close)).await;
    document
}

async fn reverse(client: &Client, undone: &Path, path: &Path) -> Result<Document, Failure> {
    let undone = Plan::open(undone, client.pinned())?;
    let mut plan = PlanWriter::create(path, client.pinned(), ExpiredValues::Delete)?;

    let preview = undo::reverse(client, &undone, &mut plan).await?;
    plan.finish()?;
    Ok(Document { preview, ..Document::default() })
}

async fn compare(
    client: &Client,
    args: &Args,
    keys: &Keys,
    readers: &[Reader; 3],
    path: &Path,
) -> Result<Document, Failure> {
    let cluster = client.pinned().map(|pinned| ClusterPin::new(pinned.cluster, None).to_string());
    let now_ms = client.clock().await?.now_ms();
    let origin = Origin {
        name: args.name.as_deref(),
        cluster: cluster.as_deref(),
        now_ms: Some(now_ms),
        needs_complete: args.until.is_some() || args.delete_new,
    };
    let ttl_ms = args.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));

    if let (Some(at), Some(until)) = (args.point.at, args.until) {
        let period = PeriodUndo { client, args, keys, readers, origin, at, until, now_ms, ttl_ms };
        return Box::pin(period.make_plan(path)).await;
    }

    let backup = &args.point.open(&readers[0], origin).await?;
    check_origin(backup, origin.cluster, args)?;

    let mut plan = PlanWriter::create(path, client.pinned(), ExpiredValues::Skip)?;
    if args.point.at.is_none() {
        output::note(&format!(
            "comparing with {}, from {}",
            backup.name,
            utc(backup.manifest.began_ms)
        ));
    }

    let selection =
        Selection { backup, keys, part: Part::WHOLE, skip_damaged: args.selection.skip_damaged };
    let options = UndoOptions { overwrite: args.overwrite, delete_new: args.delete_new, ttl_ms };
    let preview = undo::compare(client, selection, options, &mut plan, &Stderr).await?;
    plan.finish()?;

    let at = args.point.at.map(|_| UsedTime::of(backup));
    Ok(Document { backup: Some(backup.name.clone()), at, preview, ..Document::default() })
}

/// A restored cluster has a new ID, but so has a cluster at the wrong endpoints.
pub fn check_origin(backup: &Backup, cluster: Option<&str>, args: &Args) -> Result<(), Failure> {
    if args.other_cluster || cluster.is_none_or(|it| it == backup.manifest.cluster) {
        return Ok(());
    }
    let message = format!("{} is a backup of another cluster", backup.name);
    Err(Failure::new(Exit::Conflict, message)
        .with_hint("check --endpoints, or pass --other-cluster"))
}
