//! `kvctl undo`: repairs an accident in a live cluster, from a backup.

mod period;
mod planning;
mod print;

use std::path::{Path, PathBuf};
use std::time::Duration;

use backup::undo::{self, Applied, Plan, Preview};
use kvapi::Client;

use self::print::Document;
use crate::commands::backup::{KeyArgs, KeyFile, PointArgs, fail_if_lost};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::parse_duration;
use crate::interrupts::Interrupts;
use crate::libraries::Stderr;
use crate::output::{self, Format, count, utc};
use crate::past_time::PastTime;

/// The arguments that apply only to a comparison with a backup.
const COMPARISON: [&str; 10] = [
    "target",
    "at",
    "until",
    "prefix",
    "key",
    "skip_damaged",
    "overwrite",
    "delete_new",
    "ttl",
    "other_cluster",
];
const NOTHING_CHANGED: &str = "no key was changed";

/// Arguments of `undo`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("allow_incomplete", |it| it.requires("at")))]
pub struct Args {
    /// Backup location: a directory or `s3://BUCKET/PREFIX`.
    #[arg(required_unless_present_any = ["apply", "revert"])]
    target: Option<PathBuf>,
    #[command(flatten)]
    encryption: KeyFile,
    /// Name of a backup from before the accident [default: the newest backup].
    name: Option<String>,
    #[command(flatten)]
    point: PointArgs,
    /// With --at: revert the keys that changed between the two times and not since, whoever changed them.
    #[arg(long, value_name = "TIME", requires = "at", conflicts_with_all = ["skip_damaged", "allow_incomplete"])]
    #[arg(value_parser = PastTime::parse_with_unit)]
    until: Option<PastTime>,
    #[command(flatten)]
    selection: KeyArgs,
    /// Also revert the keys that have changed since the backup, whoever changed them.
    #[arg(long)]
    overwrite: bool,
    /// Also delete the keys that were created since the backup.
    #[arg(long, conflicts_with = "skip_damaged")]
    delete_new: bool,
    /// Also revive the keys that have expired since the backup, with this time to live.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Use a backup of another cluster, such as the cluster that this one was restored from.
    #[arg(long)]
    other_cluster: bool,
    /// New file for the changes and the values that they replace [default: undo-TIME-ID.jsonl].
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
    /// Apply a saved plan, or resume an interrupted undo.
    #[arg(long, value_name = "FILE", conflicts_with_all = COMPARISON, conflicts_with_all = ["plan", "revert"])]
    apply: Option<PathBuf>,
    /// Undo the undo with this plan, except for the keys that were written since.
    #[arg(long, value_name = "FILE", conflicts_with_all = COMPARISON)]
    revert: Option<PathBuf>,
    /// Show the preview without changing any key; with --plan, save the plan.
    #[arg(long)]
    dry_run: bool,
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    if args.target.is_some() && args.selection.keys()?.is_none() {
        return Err(Failure::usage("specify the keys with --prefix or --key")
            .with_hint("--prefix '' selects all keys"));
    }

    let client = globals.client().pin().await?;
    let given = args.apply.as_ref().or(args.plan.as_ref());
    let time = utc(client.clock().await?.now_ms()).replace(['-', ':'], "");
    let path = given.cloned().unwrap_or_else(|| {
        let directory = if args.dry_run { std::env::temp_dir() } else { PathBuf::new() };
        directory.join(format!("undo-{time}-{}.jsonl", std::process::id()))
    });

    let mut interrupts = Interrupts::listen()?;
    let mut document = Box::pin(planning::make_plan(&client, &args, &path)).await?;
    let mut plan = Plan::open(&path, client.pinned())?;
    document.changes = plan.pending();
    if args.apply.is_some() {
        document.preview = plan.preview()?;
    }

    if globals.output == Format::Table {
        output::text(&print::preview(&document, &args))?;
    }
    if document.preview.undecided.count > 0 && (args.dry_run || !args.yes) {
        output::note(&format!("warning: {}", undecided_hint(&document, &args)));
    }
    let confirmed = confirm(&plan, &document.preview, &args, &mut interrupts).await;

    let left_alone = document.preview.rewritten.count + document.preview.undecided.count;
    let lists_keys = args.until.is_some() && !args.dry_run && left_alone > 0;
    if given.is_some() || confirmed.as_ref().is_ok_and(|is_confirmed| *is_confirmed || lists_keys) {
        document.plan = Some(path.display().to_string());
    } else {
        let _ = std::fs::remove_file(&path);
    }

    if confirmed? {
        document.applied = Some(apply(&client, &mut plan, &path, &mut interrupts).await?);
    }

    match globals.output {
        Format::Json => output::json(&document)?,
        Format::Table => output::text(&print::result(&document))?,
    }
    if !args.dry_run {
        fail_if_keys_remain(&document, &args)?;
    }
    fail_if_lost(document.preview.records_lost, "compared")
}

async fn apply(
    client: &Client,
    plan: &mut Plan,
    path: &Path,
    interrupts: &mut Interrupts,
) -> Result<Applied, Failure> {
    let file = output::shell_word(path);
    output::note(&format!("`kvctl undo --revert {file}` reverts this undo."));

    let applied = tokio::select! {
        biased;
        () = interrupts.next() => Err(Failure::interrupted("the undo is incomplete")),
        applied = Box::pin(undo::apply(client, plan, &Stderr)) => applied.map_err(Failure::from),
    };

    applied.map_err(|failure| {
        let first = failure.hint.as_ref().filter(|_| failure.exit != Exit::Unknown);
        let first = first.map(|hint| format!("{hint}; then ")).unwrap_or_default();
        failure.with_hint(format!("{first}resume with `kvctl undo --apply {file}`"))
    })
}

fn fail_if_keys_remain(document: &Document, args: &Args) -> Result<(), Failure> {
    let Preview { rewritten, undecided, .. } = &document.preview;
    let conflicts =
        rewritten.count + document.applied.as_ref().map_or(0, |applied| applied.conflicts.count);
    let newer = format!("{} with newer writes", count(conflicts, "key"));

    let (skipped, hint) = match (conflicts, undecided.count) {
        (0, 0) => return Ok(()),
        (_, 0) => (
            newer,
            "check these keys: a transaction that wrote one of them may be only partly undone"
                .to_owned(),
        ),
        (0, keys) => (count(keys, "undecided key"), undecided_hint(document, args)),
        (_, keys) => (
            format!("{newer}, and {}", count(keys, "undecided key")),
            undecided_hint(document, args),
        ),
    };
    Err(Failure::new(Exit::Conflict, format!("the undo has skipped {skipped}")).with_hint(hint))
}

fn undecided_hint(document: &Document, args: &Args) -> String {
    let Some(at) = document.at.as_ref().filter(|_| args.apply.is_none()) else {
        return "make a plan with a later --until, or delete the `undecided` lines to leave these keys alone".to_owned();
    };

    let action = match &document.next {
        Some(next) => format!("pass --at {} --until {}", at.time, next.time),
        None => format!(
            "save a point with `{}`, and pass --at {} --until latest",
            save_command(args),
            at.time
        ),
    };
    format!("to revert the undecided keys too, {action}")
}

/// Returns the command that saves a recovery point.
fn save_command(args: &Args) -> String {
    let target = args.target.as_deref().map(output::shell_word).unwrap_or_default();
    match &args.encryption.key_file {
        Some(file) => {
            format!("kvctl backup follow --once {target} --key-file {}", output::shell_word(file))
        }
        None => format!("kvctl backup follow --once {target}"),
    }
}

/// Returns whether to apply the plan.
async fn confirm(
    plan: &Plan,
    preview: &Preview,
    args: &Args,
    interrupts: &mut Interrupts,
) -> Result<bool, Failure> {
    if plan.pending() == 0 {
        output::note(print::why_nothing_to_do(preview, args));
        return Ok(false);
    }

    if plan.in_doubt() > 0 {
        output::note(&format!(
            "The interrupted run may already have changed {} of these keys.",
            plan.in_doubt()
        ));
    }
    if !plan.is_atomic()? {
        output::note("The undo is too large to be atomic, so clients will see it in progress.");
    }
    if args.target.is_some() {
        output::note(
            "A transaction is only partly undone if one of its keys is not selected, or is left alone, as after a conflict.",
        );
    }

    if args.dry_run {
        output::note(&format!("dry run: {NOTHING_CHANGED}"));
        return Ok(false);
    }

    let consequence = format!("This changes {}.", count(plan.pending(), "key"));
    output::confirm_or_interrupt(&consequence, args.yes, interrupts).await?;
    Ok(true)
}
