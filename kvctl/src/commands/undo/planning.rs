//! Writes the plan of an undo.

use std::path::Path;

use backup::undo::{self, Accident, Plan, PlanWriter, UndoOptions};
use backup::{Backup, Keys, Part, ReadOptions, Reader, Selection, Source};
use kvapi::Client;
use kvapi::history::History;

use super::print::Document;
use super::{Args, NOTHING_CHANGED};
use crate::commands::backup::{PointArgs, UsedTime, with_reader};
use crate::exit::{Exit, Failure};
use crate::interrupts::unless_interrupted;
use crate::libraries::Stderr;
use crate::output::{self, utc};

/// Writes the plan, unless it is given, and describes it.
pub async fn make_plan(client: &Client, args: &Args, path: &Path) -> Result<Document, Failure> {
    let interrupted = Failure::interrupted(NOTHING_CHANGED);
    if let Some(undone) = &args.revert {
        let (undone, mut plan) = (Plan::open(undone, client)?, PlanWriter::create(path, client)?);
        let preview = unless_interrupted(
            async { Ok(undo::reverse(client, &undone, &mut plan).await?) },
            || interrupted,
        )
        .await?;
        plan.finish()?;
        return Ok(Document { preview, ..Document::default() });
    }
    let (Some(target), Some(keys)) = (&args.target, &args.selection.keys()?) else {
        return Ok(Document::default());
    };
    let target = &args.encryption.open(target).await?;
    // The end of the period may build on another backup, which needs a pin of its own.
    let second = Reader::new(target, &Stderr::shared());
    let document = with_reader(target, interrupted, async |first| {
        compare(client, args, keys, [first, &second], path).await
    })
    .await;
    second.close().await;
    document
}

async fn compare(
    client: &Client,
    args: &Args,
    keys: &Keys,
    readers: [&Reader; 2],
    path: &Path,
) -> Result<Document, Failure> {
    let cluster = client.pinned().map(|it| History::new(it.cluster, None).to_string());
    let (name, now_ms) = (args.name.as_deref(), client.clock().await?.now_ms());
    if args
        .point
        .at
        .zip(args.until)
        .is_some_and(|(at, until)| at.resolve(now_ms) >= until.resolve(now_ms))
    {
        return Err(Failure::usage("--at must be earlier than --until"));
    }
    let backup = &args.point.open(readers[0], name, cluster.as_deref(), Some(now_ms)).await?;
    check_origin(backup, cluster.as_deref(), args)?;
    let ttl_ms = args.ttl.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
    let mut plan = PlanWriter::create(path, client)?;
    let (preview, until) = if args.until.is_some() {
        let end = PointArgs { at: args.until, ..args.point };
        let after =
            &end.open(readers[1], name, Some(&backup.manifest.cluster), Some(now_ms)).await?;
        if after.times_ms() <= backup.times_ms() {
            return Err(Failure::new(
                Exit::NotFound,
                "there is no recovery point between --at and --until",
            )
            .with_hint("pass a later --until; `kvctl backup follow --once` saves a point now"));
        }
        let options =
            ReadOptions { timeout: client.deadline(), bytes_per_second: None, stale: false };
        let (source, accident) = (
            Source::new(client.clone(), options, Stderr::shared()),
            Accident { keys, before: backup, after, ttl_ms },
        );
        (
            Box::pin(undo::compare_period(&source, accident, &mut plan, &Stderr)).await?,
            Some(UsedTime::of(after)),
        )
    } else {
        if args.point.at.is_none() {
            output::note(&format!(
                "comparing with {}, from {}",
                backup.name,
                utc(backup.manifest.began_ms)
            ));
        }
        let selection = Selection {
            backup,
            keys,
            part: Part::WHOLE,
            skip_damaged: args.selection.skip_damaged,
        };
        let options =
            UndoOptions { overwrite: args.overwrite, delete_new: args.delete_new, ttl_ms };
        (undo::compare(client, selection, options, &mut plan, &Stderr).await?, None)
    };
    plan.finish()?;
    let at = args.point.at.map(|_| UsedTime::of(backup));
    Ok(Document { backup: Some(backup.name.clone()), at, until, preview, ..Document::default() })
}

/// A restored cluster has a new ID, but so has a cluster at the wrong endpoints.
fn check_origin(backup: &Backup, cluster: Option<&str>, args: &Args) -> Result<(), Failure> {
    let message = format!("{} is a backup of another cluster", backup.name);
    if args.other_cluster || cluster.is_none_or(|it| it == backup.manifest.cluster) {
        return Ok(());
    }
    if args.overwrite || args.delete_new || args.until.is_some() {
        return Err(Failure::new(Exit::Conflict, message)
            .with_hint("check --endpoints, or pass --other-cluster"));
    }
    output::note(&format!("warning: {message}"));
    Ok(())
}
