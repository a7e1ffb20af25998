//! `kvctl migrate pause`, `resume`, `cancel`, `rollback` and `end-grace`: orders to a plan.

use kvapi::plans::{ORDER_PATH, PlanAction, PlanActionRequest, PlanAnswer};

use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, confirm, note};

/// Which plan an order is for.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Plan ID [default: the last plan].
    plan: Option<u64>,
    /// Skip the confirmation prompt; required when there is no terminal.
    #[arg(long)]
    yes: bool,
}

/// Runs the command.
pub async fn run(globals: &Globals, order: PlanAction, args: &Args) -> Result<(), Failure> {
    let plan = args.plan.map_or("the last plan".to_owned(), |plan| format!("plan {plan}"));
    if let Some(consequence) = consequence(order, &plan) {
        confirm(&consequence, args.yes)?;
    }
    let request = PlanActionRequest { order, plan: args.plan };
    let answer: PlanAnswer = globals.client().order(ORDER_PATH, &request).await?;
    let (done, next) = match order {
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
        Format::Json => output::json(&answer)?,
        Format::Table => output::text(&format!("plan {} {done}\n", answer.plan))?,
    }
    note(next);
    Ok(())
}

/// What an order destroys or moves, if it does.
fn consequence(order: PlanAction, plan: &str) -> Option<String> {
    match order {
        PlanAction::Pause | PlanAction::Resume => None,
        PlanAction::Cancel => {
            Some(format!("This cancels {plan} and deletes the replicas that it has created."))
        }
        PlanAction::Rollback => Some(format!(
            "This rolls back {plan} and restores the previous ring. No writes are lost."
        )),
        PlanAction::EndGrace => Some(format!(
            "This ends the grace period of {plan} and deletes the old replicas. The plan cannot \
             be rolled back afterwards."
        )),
    }
}
