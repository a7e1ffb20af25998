//! `kvctl migrate pause`, `resume`, `cancel`, `rollback` and `end-grace`: commands that act on a
//! plan.

use std::sync::Arc;

use kvapi::balance::REDUCE_REDUNDANCY_QUERY;
use kvapi::plans::{
    Done, MIGRATIONS_PATH, Migrations, MoveRecord, ORDER_PATH, PlanAction, PlanActionRequest,
    PlanAnswer, PlanPhase, PlanRecord, ROLLBACK_CHECK_PATH,
};
use kvapi::{Client, Health, NodeStatus};
use placement::Ring;

use super::{find, purpose};
use crate::commands::plan::with_query;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format, confirm, note, require_confirmable};

/// Arguments of the commands that act on a plan.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Plan ID [default: the last plan].
    plan: Option<u64>,
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
    #[arg(skip)]
    query: Option<&'static str>,
}

/// Arguments of `migrate rollback`.
#[derive(Debug, clap::Args)]
pub struct RollbackArgs {
    #[command(flatten)]
    args: Args,
    /// Permit a rollback that lowers the replication factor.
    #[arg(long)]
    reduce_redundancy: bool,
}

pub async fn roll_back(
    globals: &Globals,
    RollbackArgs { args, reduce_redundancy }: RollbackArgs,
) -> Result<(), Failure> {
    run(
        globals,
        PlanAction::Rollback,
        &Args { query: reduce_redundancy.then_some(REDUCE_REDUNDANCY_QUERY), ..args },
    )
    .await
}

/// Returns the flag that a rollback of the plan needs, with a leading space.
pub fn rollback_flag(plan: &PlanRecord) -> &'static str {
    let gains = plan.moves.iter().any(|it| it.gain.is_some() && it.lose.is_none());
    if gains { " --reduce-redundancy" } else { "" }
}

pub async fn run(globals: &Globals, action: PlanAction, args: &Args) -> Result<(), Failure> {
    if action == PlanAction::Rollback
        && let Ok(Some(warning)) = old_owners_down(&globals.client(), args.plan).await
    {
        note(&warning);
    }
    let plan = if args.yes { args.plan } else { confirmed(globals, action, args).await? };
    let request = PlanActionRequest { order: action, plan };
    let response = globals.client().order(&with_query(ORDER_PATH, args.query), &request).await;
    let response: PlanAnswer = response.map_err(|error| fit_hint(action, error.into()))?;
    let (done, next) = match action {
        PlanAction::Pause => ("paused", "Run `kvctl migrate resume` to resume it."),
        PlanAction::Resume => ("resumed", "Run `kvctl migrate watch` to follow it."),
        PlanAction::Cancel => {
            ("cancelled", "Its new replicas are being deleted in the background.")
        }
        PlanAction::Rollback => ("started", "Run `kvctl migrate watch` to follow the rollback."),
        PlanAction::EndGrace => {
            ("is finishing", "Run `kvctl migrate watch --wait` to wait until it has finished.")
        }
    };
    match globals.output {
        Format::Json => output::json(&response)?,
        Format::Table => output::text(&format!("plan {} {done}\n", response.plan))?,
    }
    note(next);
    Ok(())
}

/// Corrects the server's hint, which depends only on the plan's phase. An operator who ends a grace
/// period wants the plan to finish, not to be cancelled.
fn fit_hint(action: PlanAction, failure: Failure) -> Failure {
    match (action, failure.hint.as_deref()) {
        (PlanAction::EndGrace, Some("kvctl migrate cancel")) => {
            failure.with_hint("kvctl migrate watch")
        }
        _ => failure,
    }
}

/// Returns a warning if a rollback would wait for nodes that are down.
async fn old_owners_down(client: &Client, id: Option<u64>) -> Result<Option<String>, Failure> {
    let plan = target_plan(client, PlanAction::Rollback, id).await?;
    if plan.phase != PlanPhase::Published {
        return Ok(None);
    }
    let nodes = client.status().await?.nodes;
    let mut down: Vec<_> = nodes.iter().filter(|node| node.health == Health::Down).collect();
    if down.is_empty() {
        return Ok(None);
    }
    // A rollback needs every old owner of each moved partition: the owners that stayed, and the
    // owner that was replaced.
    let ring = client.ring().await.ok().map(|it| Ring::new(Arc::new(it.snapshot)));
    let is_needed = |node: &NodeStatus, mv: &MoveRecord| {
        let name = Some(node.name.as_str());
        let mut owners = ring.iter().flat_map(|ring| ring.owner_ids(mv.partition));
        let has_stayed =
            owners.any(|id| id == node.id) && (mv.gain.as_deref() != name || mv.lose.is_none());
        has_stayed || mv.lose.as_deref() == name
    };
    down.retain(|node| plan.moves.iter().any(|mv| is_needed(node, mv)));
    let names = down.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    Ok((!names.is_empty()).then(|| {
        format!("warning: the rollback will be blocked until these nodes are up again: {names}")
    }))
}

/// Prompts for confirmation if the action needs it, and returns the ID of the confirmed plan.
async fn confirmed(
    globals: &Globals,
    action: PlanAction,
    &Args { plan: id, query, .. }: &Args,
) -> Result<Option<u64>, Failure> {
    let name = id.map_or("the last plan".to_owned(), |id| format!("plan {id}"));
    let Some(generic_prompt) = consequence(action, &name) else { return Ok(id) };
    // A rollback is urgent: check that it is possible before demanding `--yes`.
    if action != PlanAction::Rollback {
        require_confirmable(&generic_prompt, false)?;
    }
    let plan = target_plan(&globals.client(), action, id).await?;
    check_phase(action, &plan)?;
    if action == PlanAction::Rollback && (!plan.can_roll_back || !rollback_flag(&plan).is_empty()) {
        check_rollback(&globals.client(), plan.id, query).await?;
    }
    let name = format!("plan {} ({})", plan.id, purpose(&plan));
    confirm(&consequence(action, &name).unwrap_or(generic_prompt), false)?;
    Ok(Some(plan.id))
}

/// Returns the plan that an action applies to. As on the server, the default is the last unfinished
/// plan, or else the last plan. `end-grace` passes over an automatic repair, which has no grace period.
async fn target_plan(
    client: &Client,
    action: PlanAction,
    id: Option<u64>,
) -> Result<PlanRecord, Failure> {
    if id.is_some() {
        return find(client, id).await;
    }

    let plans = client.ask::<Migrations>(MIGRATIONS_PATH).await?.plans;
    let is_open =
        |plan: &&PlanRecord| matches!(plan.phase, PlanPhase::Moving | PlanPhase::Published);
    let Some(current) = plans.iter().find(is_open) else { return find(client, None).await };

    let skips_repair = action == PlanAction::EndGrace && current.kind == "automatic repair";
    let in_grace = plans.iter().find(|plan| skips_repair && plan.grace_ends_at.is_some());
    Ok(in_grace.unwrap_or(current).clone())
}

/// Fails before the prompt if the cluster would reject the action in the plan's phase.
fn check_phase(action: PlanAction, plan: &PlanRecord) -> Result<(), Failure> {
    let rollback = format!("kvctl migrate rollback{}", rollback_flag(plan));
    let (state, hint) = match (plan.phase, action) {
        (PlanPhase::Finished, _) => ("is already finished", "kvctl migrate ls"),
        (PlanPhase::Aborted, _) => ("was aborted", "kvctl migrate ls"),
        (PlanPhase::Moving, PlanAction::Rollback) => {
            ("has not published its ring yet", "kvctl migrate cancel")
        }
        (PlanPhase::Moving, PlanAction::EndGrace) => {
            ("has not published its ring yet", "kvctl migrate watch")
        }
        (PlanPhase::Published, PlanAction::Cancel) => (
            "has already published its ring",
            if plan.can_roll_back { rollback.as_str() } else { "kvctl migrate why" },
        ),
        (PlanPhase::Moving | PlanPhase::Published, _) => return Ok(()),
    };
    let message = format!("plan {} {state}, so nothing was changed", plan.id);
    Err(Failure::new(Exit::Conflict, message).with_hint(hint))
}

/// Fails with the error that a rollback would return.
async fn check_rollback(client: &Client, id: u64, query: Option<&str>) -> Result<(), Failure> {
    let path = with_query(&format!("{ROLLBACK_CHECK_PATH}?plan={id}"), query);
    client.ask::<Done>(&path).await?;
    Ok(())
}

/// Describes the effect of a destructive action for the prompt. Returns `None` if the action needs
/// no confirmation.
fn consequence(action: PlanAction, plan: &str) -> Option<String> {
    match action {
        PlanAction::Pause | PlanAction::Resume => None,
        PlanAction::Cancel => {
            Some(format!("This cancels {plan} and deletes the replicas that it has created."))
        }
        PlanAction::Rollback => Some(format!(
            "This rolls back {plan} and restores the previous ring. No writes are lost."
        )),
        PlanAction::EndGrace => Some(format!(
            "This ends the grace period of {plan} and deletes the old replicas, if it has any. The \
             plan then cannot be rolled back."
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ending_a_grace_period_too_early_does_not_suggest_cancelling() {
        let too_early = || Failure::new(Exit::Conflict, "").with_hint("kvctl migrate cancel");
        let hint = |action| fit_hint(action, too_early()).hint.unwrap();
        assert_eq!(hint(PlanAction::EndGrace), "kvctl migrate watch");
        assert_eq!(hint(PlanAction::Rollback), "kvctl migrate cancel");
    }
}
