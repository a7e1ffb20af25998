//! Shared logic of `join`, `drain` and the other commands that change the ring. The change is
//! staged; with `--now`, the plan is also shown, confirmed, applied and followed.
//!
//! `--now` applies only its own changes. It requires that nothing else is staged, and discards its
//! changes if it cannot apply them, so that a later plan does not include them.

use std::time::{Duration, Instant};

use kvapi::plans::{
    ChangeRequest, Done, DraftAnswer, PLAN_CLEAR_PATH, PLAN_PATH, PLAN_STAGE_PATH, StageRequest,
};
use kvapi::{Client, ClientError, NodeStatus};
use placement::NodeName;
use serde::Serialize;
use serde_json::json;

use crate::commands::plan::{self, FollowMode, MOVES_DATA, Overrides};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::Interrupts;
use crate::output::{self, Format, note};

/// How long to wait for a newly started node to register, and the poll interval.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
const REGISTRATION_POLL: Duration = Duration::from_millis(250);

/// Options for applying a change immediately instead of only staging it.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ApplyArgs {
    /// Apply the change immediately, after confirmation, and wait until the new ring is in use.
    #[arg(long)]
    pub now: bool,
    /// With --now, also wait until the grace period has ended and the old replicas are deleted.
    #[arg(long, requires = "now")]
    wait: bool,
    /// Skip the confirmation prompt; required with --now when there is no terminal.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    overrides: Overrides,
}

/// Stages changes, and applies them if `--now` is set.
pub async fn stage(
    globals: &Globals,
    changes: Vec<ChangeRequest>,
    when: ApplyArgs,
) -> Result<(), Failure> {
    when.check()?;
    let count = changes.len();
    let draft = request(globals, changes, when).await??;
    proceed(globals, &draft, count, when).await
}

impl ApplyArgs {
    /// Fails if `--now` needs a confirmation that cannot be given. Call this before staging
    /// anything.
    pub fn check(&self) -> Result<(), Failure> {
        if self.now { output::require_confirmable(MOVES_DATA, self.yes) } else { Ok(()) }
    }

    /// With `--now`, waits up to `REGISTRATION_TIMEOUT` until `registered` holds, because the nodes
    /// may have just started. A timeout is not an error here: the cluster reports the missing nodes
    /// when the change is staged.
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

    /// Like [`ApplyArgs::await_nodes`], for the nodes with these names.
    pub async fn await_names(&self, client: &Client, names: &[NodeName]) {
        let what = names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ");
        let registered =
            |nodes: &[NodeStatus]| names.iter().all(|name| nodes.iter().any(|it| it.name == *name));
        self.await_nodes(client, &what, registered).await;
    }

    /// Returns these options with `--wait` implied by `--now`.
    pub fn with_wait(self) -> Self {
        Self { wait: self.now, ..self }
    }
}

/// Sends the request to stage `changes`. With `--now`, fails if other changes are already staged.
/// The inner result is the cluster's response to `changes`.
pub async fn request(
    globals: &Globals,
    changes: Vec<ChangeRequest>,
    when: ApplyArgs,
) -> Result<Result<DraftAnswer, ClientError>, Failure> {
    let client = globals.client();
    check_draft(&client, &changes, when).await?;
    Ok(client.order(&when.overrides.path(PLAN_STAGE_PATH), &StageRequest { changes }).await)
}

/// Like [`request`], for a change that has a route of its own.
pub async fn request_at(
    globals: &Globals,
    path: &str,
    body: &(impl Serialize + Sync),
    when: ApplyArgs,
) -> Result<Result<DraftAnswer, ClientError>, Failure> {
    when.check()?;
    let client = globals.client();
    check_draft(&client, &[], when).await?;
    Ok(client.order(&when.overrides.path(path), body).await)
}

async fn check_draft(
    client: &Client,
    changes: &[ChangeRequest],
    when: ApplyArgs,
) -> Result<(), Failure> {
    if when.now {
        let staged = client.ask::<DraftAnswer>(PLAN_PATH).await?.changes;
        if !staged.is_empty() && !is_staged_again(&staged, changes) {
            return Err(others_staged(&staged));
        }
    }
    Ok(())
}

/// Returns whether `changes` repeats the staged replacement of a dead node. The cluster treats the
/// two as one change, so `--now` is allowed.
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

/// Continues after `count` changes were staged: applies them with `--now`, and otherwise prints the
/// draft.
pub async fn proceed(
    globals: &Globals,
    draft: &DraftAnswer,
    count: usize,
    when: ApplyArgs,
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
    when: ApplyArgs,
) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    // The cluster stages changes for evicted nodes automatically.
    let requested = draft.changes.iter().filter(|change| !change.contains(" the evicted "));
    if requested.count() > count {
        // Another operator staged changes concurrently. Do not discard them.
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
            let following = FollowMode { follow: true, wait: when.wait };
            plan::proceed(globals, &started, following, &mut interrupts).await
        }
        Err(failure) => Err(unstage(&globals.client(), draft, failure).await),
    }
}

/// Discards the staged changes of a plan that did not start, and adds to `failure` whether they are
/// still staged.
pub async fn unstage(client: &Client, draft: &DraftAnswer, failure: Failure) -> Failure {
    if failure.exit == Exit::Unknown {
        return failure.with_hint(
            "check `kvctl migrate ls` and `kvctl plan show` to see whether the plan started",
        );
    }
    // Clear the draft only if nobody has staged other changes since it was shown.
    let is_unstaged = match client.ask::<DraftAnswer>(PLAN_PATH).await {
        Ok(now) if now.changes.is_empty() => true,
        Ok(now) if now.changes == draft.changes => {
            client.order::<Done>(PLAN_CLEAR_PATH, &json!({})).await.is_ok()
        }
        Ok(_) | Err(_) => false,
    };
    // An empty message means that stdout was closed, which is never reported.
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
