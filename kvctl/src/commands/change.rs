//! What `join`, `drain`, `remove`, `replace`, `reweight` and `rezone` have in common: the change is staged, and
//! with `--now` the plan is shown, applied after one question, and followed.
//!
//! `--now` concerns its own changes alone: it starts only while nothing else is staged, and leaves nothing
//! staged that it could not apply, so that no later plan brings it along.

use std::time::{Duration, Instant};

use kvapi::plans::{
    ChangeRequest, Done, DraftAnswer, PLAN_CLEAR_PATH, PLAN_PATH, PLAN_STAGE_PATH, StageRequest,
};
use kvapi::{Client, ClientError, NodeStatus};
use placement::NodeName;
use serde_json::json;

use crate::commands::plan::{self, Following, MOVES_DATA, Overrides};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::Interrupts;
use crate::output::{self, Format, note};

/// How long a node that has just started may take to register, and how often that is checked.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
const REGISTRATION_POLL: Duration = Duration::from_millis(250);

/// Whether the change is applied at once.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct When {
    /// Apply the change immediately, after confirmation, and wait until the new ring is in use.
    #[arg(long)]
    now: bool,
    /// With --now, also wait until the grace period has ended and the old replicas are deleted.
    #[arg(long, requires = "now")]
    wait: bool,
    /// Skip the confirmation prompt; required with --now when there is no terminal.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    overrides: Overrides,
}

/// Stages changes, and applies them if that is wanted now.
pub async fn stage(
    globals: &Globals,
    changes: Vec<ChangeRequest>,
    when: When,
) -> Result<(), Failure> {
    when.check()?;
    let count = changes.len();
    let draft = request(globals, changes, when).await??;
    proceed(globals, &draft, count, when).await
}

impl When {
    /// Nothing is staged by a command that could not go on to apply it.
    pub fn check(&self) -> Result<(), Failure> {
        if self.now { output::require_confirmable(MOVES_DATA, self.yes) } else { Ok(()) }
    }

    /// With `--now`, waits a while until the nodes are `registered`: they may have been started a moment ago. If they
    /// do not register, the cluster's own error says what is missing.
    pub async fn await_nodes(
        &self,
        client: &Client,
        what: &str,
        registered: impl Fn(&[NodeStatus]) -> bool,
    ) {
        let deadline = Instant::now() + REGISTRATION_TIMEOUT;
        let mut is_reported = false;
        while self.now
            && Instant::now() < deadline
            && client.status().await.is_ok_and(|status| !registered(&status.nodes))
        {
            if !std::mem::replace(&mut is_reported, true) {
                note(&format!(
                    "waiting up to {} s for {what} to register",
                    REGISTRATION_TIMEOUT.as_secs()
                ));
            }
            tokio::time::sleep(REGISTRATION_POLL).await;
        }
    }

    /// As [`When::await_nodes`], for nodes with these names.
    pub async fn await_names(&self, client: &Client, names: &[NodeName]) {
        let what = names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
        let registered =
            |nodes: &[NodeStatus]| names.iter().all(|name| nodes.iter().any(|it| it.name == *name));
        self.await_nodes(client, &what, registered).await;
    }

    /// The same, but followed until nothing of the plan is left to do.
    pub fn to_the_end(self) -> Self {
        Self { wait: self.now, ..self }
    }
}

/// Has the cluster stage changes; with `--now` only if no others are staged. The inner error is the
/// cluster's answer to these changes.
pub async fn request(
    globals: &Globals,
    changes: Vec<ChangeRequest>,
    when: When,
) -> Result<Result<DraftAnswer, ClientError>, Failure> {
    let client = globals.client();
    if when.now {
        let staged = client.ask::<DraftAnswer>(PLAN_PATH).await?.changes;
        if !staged.is_empty() && !is_staged_again(&staged, &changes) {
            return Err(others_staged(&staged));
        }
    }
    Ok(client.order(&when.overrides.path(PLAN_STAGE_PATH), &StageRequest { changes }).await)
}

/// A lost node may be replaced with `--now` after the same was staged without: the cluster takes that for
/// one change.
fn is_staged_again(staged: &[String], changes: &[ChangeRequest]) -> bool {
    match (staged, changes) {
        ([staged], [ChangeRequest::Replace { old, new }]) if old == new => {
            *staged == format!("replace the dead {old} with the new {old}")
        }
        _ => false,
    }
}

fn others_staged(staged: &[String]) -> Failure {
    let message =
        format!("--now cannot be used while changes are already staged: {}", staged.join(", "));
    Failure::new(Exit::Conflict, message).with_hint(
        "review them with `kvctl plan show`, then run `kvctl plan apply` or `kvctl plan clear`",
    )
}

/// What comes after staging this many changes.
pub async fn proceed(
    globals: &Globals,
    draft: &DraftAnswer,
    count: usize,
    when: When,
) -> Result<(), Failure> {
    if when.now {
        return apply_now(globals, draft, count, when).await;
    }
    if globals.output == Format::Json {
        return output::json(draft);
    }
    for change in &draft.changes {
        output::text(&format!("staged: {change}\n"))?;
    }
    let flags = when.overrides.flags();
    note(&format!(
        "Run `kvctl plan show{flags}` to review the plan and `kvctl plan apply{flags}` to apply it."
    ));
    Ok(())
}

async fn apply_now(
    globals: &Globals,
    draft: &DraftAnswer,
    count: usize,
    when: When,
) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    // The cluster adds these by itself.
    let requested = draft.changes.iter().filter(|change| !change.contains(" the evicted "));
    if requested.count() > count {
        // Somebody else staged changes at the same moment: theirs are not discarded.
        return Err(others_staged(&draft.changes));
    }
    let shown = match globals.output {
        Format::Table => plan::print(globals, draft),
        Format::Json => Ok(()),
    };
    let started = match shown {
        Ok(()) => plan::start(globals, draft, when.yes, when.overrides, &mut interrupts).await,
        Err(failure) => Err(failure),
    };
    match started {
        Ok(started) => {
            let following = Following { follow: true, wait: when.wait };
            plan::proceed(globals, &started, following, &mut interrupts).await
        }
        Err(failure) => Err(unstage(&globals.client(), draft, failure).await),
    }
}

/// Discards what was staged for a plan that did not start, and says what became of it.
async fn unstage(client: &Client, draft: &DraftAnswer, failure: Failure) -> Failure {
    if failure.exit == Exit::Unknown {
        return failure.with_hint(
            "check `kvctl migrate ls` and `kvctl plan show` to see whether the plan started",
        );
    }
    // Only what was shown is discarded, nothing that others have staged since.
    let is_unstaged = match client.ask::<DraftAnswer>(PLAN_PATH).await {
        Ok(now) if now.changes.is_empty() => true,
        Ok(now) if now.changes == draft.changes => {
            client.order::<Done>(PLAN_CLEAR_PATH, &json!({})).await.is_ok()
        }
        Ok(_) | Err(_) => false,
    };
    // Whoever closed stdout is told nothing, as everywhere.
    if failure.message.is_empty() {
        return failure;
    }
    let Failure { exit, message, hint } = failure;
    match is_unstaged {
        true => Failure { exit, message: format!("{message}; the change was discarded"), hint },
        false => {
            let changes = draft.changes.join(", ");
            Failure::new(exit, format!("{message}; still staged: {changes}"))
                .with_hint("`kvctl plan clear` discards staged changes")
        }
    }
}
