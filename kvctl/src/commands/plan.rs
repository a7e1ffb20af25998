//! `kvctl plan`: shows, applies or discards the staged changes.

mod show;

use kvapi::ErrorKind;
use kvapi::plans::{
    ApplyRequest, Done, DraftAnswer, IGNORE_DISK_SPACE_QUERY, PLAN_APPLY_PATH, PLAN_CLEAR_PATH,
    PLAN_PATH, PlanAnswer, PlanPreview,
};
use serde_json::json;

use crate::commands::migrate;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::Interrupts;
use crate::output::{self, Format, confirm_or_interrupt, note};

pub use crate::output::bytes;
pub use show::{print, summary};

/// The general consequence of applying a plan, for confirmation messages.
pub const MOVES_DATA: &str = "Applying a plan moves data between nodes.";

/// The hint for a plan that did not start.
const STILL_STAGED: &str = "the changes are still staged: `kvctl plan clear` discards them";

/// Arguments of `plan`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the staged changes and their effect.
    Show {
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Apply the staged changes.
    Apply {
        /// Skip the confirmation prompt; required when there is no terminal.
        #[arg(long)]
        yes: bool,
        /// Follow the plan until the new ring is in use.
        #[arg(long)]
        follow: bool,
        /// Follow the plan until the grace period has ended and the old replicas are deleted.
        #[arg(long)]
        wait: bool,
        /// Apply only if the plan still has this digest, as printed by `plan show`.
        #[arg(long)]
        digest: Option<String>,
        #[command(flatten)]
        overrides: Overrides,
    },
    /// Discard the staged changes.
    Clear,
}

/// Flags that override the rules for plans.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub struct Overrides {
    /// Accept a plan that is estimated not to fit on a disk. Transfers still stop at the disk
    /// reserve.
    #[arg(long)]
    ignore_disk_space: bool,
}

impl Overrides {
    /// Appends the overrides to `path`.
    pub fn path(self, path: &str) -> String {
        with_query(path, self.ignore_disk_space.then_some(IGNORE_DISK_SPACE_QUERY))
    }

    /// Formats the overrides as flags for a suggested command, with a leading space.
    pub fn flags(self) -> &'static str {
        if self.ignore_disk_space { " --ignore-disk-space" } else { "" }
    }
}

pub fn with_query(path: &str, query: Option<&str>) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    query.map_or(path.to_owned(), |query| format!("{path}{separator}{query}"))
}

/// How long to follow a plan.
#[derive(Clone, Copy, Debug)]
pub struct FollowMode {
    /// Until its ring is in use.
    pub follow: bool,
    /// Until it is finished.
    pub wait: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match args.command {
        Command::Show { overrides } => {
            let draft: DraftAnswer = globals.client().ask(&overrides.path(PLAN_PATH)).await?;
            print(globals, &draft)
        }
        Command::Apply { yes, follow, wait, digest, overrides } => {
            let mut draft: DraftAnswer = globals.client().ask(&overrides.path(PLAN_PATH)).await?;
            if let (Some(preview), Some(digest)) = (&mut draft.preview, digest) {
                preview.digest = digest;
            }
            if let Some(preview) = &draft.preview {
                warn_of(preview, yes);
            }

            let mut interrupts = Interrupts::listen()?;
            let started = start(globals, &draft, yes, overrides, &mut interrupts).await;
            let started = started.map_err(|failure| match failure.hint {
                None => failure.with_hint(STILL_STAGED),
                Some(_) => failure,
            })?;

            proceed(globals, &started, FollowMode { follow, wait }, &mut interrupts).await
        }
        Command::Clear => clear(globals).await,
    }
}

/// Prints the warnings about a plan that is about to be applied.
fn warn_of(preview: &PlanPreview, is_confirmed: bool) {
    for warning in &preview.warnings {
        note(&format!("warning: {} ({})", warning.detail, warning.code));
    }

    // Without `--yes`, the prompt includes these warnings.
    if is_confirmed {
        for sentence in preview.ended_plans() {
            note(&format!("warning: {sentence}"));
        }
    }
}

/// Discards the staged changes, and prints them.
async fn clear(globals: &Globals) -> Result<(), Failure> {
    let client = globals.client();
    let staged = client.ask::<DraftAnswer>(PLAN_PATH).await?.changes;
    let _: Done = client.order(PLAN_CLEAR_PATH, &json!({})).await?;

    match globals.output {
        Format::Json => output::json(&json!({ "discarded": staged })),
        Format::Table if staged.is_empty() => output::text("no changes are staged\n"),
        Format::Table => {
            let lines = staged.iter().map(|change| format!("discarded: {change}\n"));
            output::text(&lines.collect::<String>())
        }
    }
}

/// Applies the previewed plan of `draft`, after a confirmation prompt unless `yes` is set.
pub async fn start(
    globals: &Globals,
    draft: &DraftAnswer,
    yes: bool,
    overrides: Overrides,
    interrupts: &mut Interrupts,
) -> Result<PlanAnswer, Failure> {
    if let Some(rejection) = &draft.refusal {
        let message = format!("{}: {}", rejection.code, rejection.detail);
        return Err(Failure::new(ErrorKind::of_rule(&rejection.code).into(), message));
    }
    let Some(preview) = &draft.preview else {
        let failure = Failure::new(Exit::NotFound, "no changes are staged");
        return Err(failure.with_hint("kvctl join NODE"));
    };
    confirm_or_interrupt(&consequence(draft, preview), yes, interrupts).await?;
    let request = ApplyRequest { base_epoch: preview.base_epoch, digest: preview.digest.clone() };
    Ok(globals.client().order(&overrides.path(PLAN_APPLY_PATH), &request).await?)
}

/// Reports that a plan has started, and follows it if requested.
pub async fn proceed(
    globals: &Globals,
    started: &PlanAnswer,
    following: FollowMode,
    interrupts: &mut Interrupts,
) -> Result<(), Failure> {
    let is_followed = following.follow || following.wait;
    // JSON output is a single document, so a followed plan prints only its final state.
    match globals.output {
        Format::Json if is_followed => {}
        Format::Json => output::json(started)?,
        Format::Table => output::text(&format!("plan {} started\n", started.plan))?,
    }
    if is_followed {
        return migrate::follow(globals, started.plan, following.wait, interrupts).await;
    }
    note("Run `kvctl migrate watch` to follow it.");
    Ok(())
}

/// Describes the effect of applying a draft, for the confirmation prompt.
fn consequence(draft: &DraftAnswer, preview: &PlanPreview) -> String {
    let effect = if preview.copies_moved == 0 { "No data is copied." } else { MOVES_DATA };
    let mut sentences = vec![format!("Changes: {}. {effect}", draft.changes.join(", "))];
    sentences.extend(preview.ended_plans());
    sentences.join(" ")
}
