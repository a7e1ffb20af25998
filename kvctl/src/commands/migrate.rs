//! `kvctl migrate`: monitors and controls applied plans.

mod action;
mod list;
mod show;
pub mod throttle;
mod watch;
mod why;

use kvapi::Client;
use kvapi::plans::{MIGRATIONS_PATH, Migrations, PlanAction, PlanRecord};

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::Interrupts;

pub use watch::{follow, progress};

/// The kind of a plan that no operator has started.
pub const AUTOMATIC_REPAIR: &str = "automatic repair";

/// Arguments of `migrate`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List recent plans.
    Ls,
    /// Show a plan and its moves. A large plan is summarised by stage.
    Show {
        /// Plan ID [default: the last plan].
        plan: Option<u64>,
        /// List every move instead of a summary; `-o wide` also does.
        #[arg(long)]
        moves: bool,
    },
    /// Explain what a plan is waiting for and what to do about it.
    Why {
        /// Explain only the moves of this partition. To select a plan, use `--plan`.
        partition: Option<u32>,
        /// Plan ID [default: the last plan; with a partition, all recent plans].
        #[arg(long)]
        plan: Option<u64>,
    },
    /// Follow a plan until the new ring is in use.
    Watch {
        /// Plan ID [default: the last plan].
        plan: Option<u64>,
        /// Also wait until the grace period has ended and the old replicas are deleted.
        #[arg(long)]
        wait: bool,
    },
    /// Pause a plan: no data is transferred and no ring is published until you resume it.
    Pause(action::Args),
    /// Resume a paused plan.
    Resume(action::Args),
    /// Cancel a plan before its ring is published, and delete its new replicas.
    Cancel(action::Args),
    /// Roll back to the previous ring during the grace period; no writes are lost.
    Rollback(action::RollbackArgs),
    /// End a plan's grace period now, and delete the old replicas.
    EndGrace(action::Args),
    /// Show or change the transfer limits and the grace period.
    Throttle(throttle::Args),
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match args.command {
        Command::Ls => list::run(globals).await,
        Command::Show { plan, moves } => show::run(globals, plan, moves).await,
        Command::Why { partition, plan } => why::run(globals, partition, plan).await,
        Command::Watch { plan, wait } => {
            let plan = find(&globals.client(), plan).await?;
            follow(globals, plan.id, wait, &mut Interrupts::listen()?).await
        }
        Command::Pause(args) => action::run(globals, PlanAction::Pause, &args).await,
        Command::Resume(args) => action::run(globals, PlanAction::Resume, &args).await,
        Command::Cancel(args) => action::run(globals, PlanAction::Cancel, &args).await,
        Command::Rollback(args) => action::roll_back(globals, args).await,
        Command::EndGrace(args) => action::run(globals, PlanAction::EndGrace, &args).await,
        Command::Throttle(args) => throttle::run(globals, &args).await,
    }
}

/// Returns the plan with this ID, or the newest plan.
async fn find(client: &Client, id: Option<u64>) -> Result<PlanRecord, Failure> {
    let migrations: Migrations = client.ask(MIGRATIONS_PATH).await?;
    let mut plans = migrations.plans.into_iter();
    let found = match id {
        Some(id) => plans.find(|plan| plan.id == id),
        None => plans.next(),
    };
    found.ok_or_else(|| match id {
        Some(id) => Failure::new(Exit::NotFound, format!("plan {id} not found"))
            .with_hint("kvctl migrate ls"),
        None => Failure::new(Exit::NotFound, "no plan has been applied yet")
            .with_hint("`kvctl plan show` shows what is staged"),
    })
}

/// Describes a plan by its changes, or by its kind if it has none, as for a rollback.
fn purpose(plan: &PlanRecord) -> String {
    if plan.changes.is_empty() { plan.kind.clone() } else { plan.changes.join(", ") }
}
