//! `kvctl backup verify`.

use std::path::PathBuf;

use backup::{State, Verified};
use backup_format::access::ACCESS;
use backup_format::layout::CHANGES;
use comfy_table::Cell;

use super::summary::{Damaged, report_unfinished, report_unfinished_job};
use super::{KeyFile, warn_of_gaps, with_reader};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    target: PathBuf,
    #[command(flatten)]
    encryption: KeyFile,
    /// Name of the backup to verify [default: all backups].
    name: Option<String>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let target = args.encryption.open(&args.target).await?;
    backup::unfinished(&target).await?.iter().for_each(report_unfinished);
    backup::unfinished_jobs(&target).await?.iter().for_each(report_unfinished_job);

    let interrupted = Failure::interrupted("verification is incomplete");
    let results = with_reader(&target, interrupted, async |reader| {
        Ok(backup::verify(reader, args.name.as_deref(), warn_of_gaps).await?)
    })
    .await?;

    let is_denied = results.iter().any(|verified| verified.is_denied);
    let mut rows = Vec::new();
    let mut damaged = Vec::new();
    for Verified { name, state, findings, .. } in results {
        let state = if state == State::Complete {
            Cell::new("ok")
        } else {
            output::alarming(state.as_str())
        };
        rows.push(vec![Cell::new(&name), state]);
        damaged.extend(findings.into_iter().map(|reason| Damaged { name: name.clone(), reason }));
    }

    match globals.output {
        Format::Json => output::json(&damaged)?,
        Format::Table => output::text(&output::whole_table(&["backup", "state"], rows))?,
    }

    let Some(first) = damaged.first() else { return Ok(()) };
    for Damaged { name, reason } in &damaged {
        output::note(&format!("{name}: {reason}"));
    }

    if is_denied {
        return Err(Failure::new(Exit::CheckFailed, "access to some chunks was denied")
            .with_hint("check this user's permissions"));
    }

    if first.name.starts_with(&format!("{CHANGES}/")) {
        return Err(Failure::new(
            Exit::CheckFailed,
            "some recovery points cannot be fully restored",
        )
        .with_hint(
            "`kvctl backup ls` shows them; the archiver takes a new base, and they are reported \
             until they are pruned",
        ));
    }

    if first.name.starts_with(&format!("{ACCESS}/")) {
        let message = "the newest list of tokens, rate limits and quotas is damaged";
        return Err(Failure::new(Exit::CheckFailed, message).with_hint(
            "the next backup of that cluster replaces it; if the cluster is gone, delete the file to use \
             the list before it",
        ));
    }

    let message =
        format!("at least one backup is damaged and cannot be fully restored: {}", first.name);
    Err(Failure::new(Exit::CheckFailed, message).with_hint(
        "create a new backup with `kvctl backup create --full`, or, if the manifest is readable, \
         restore the intact part with `kvctl restore --skip-damaged`",
    ))
}
