//! `kvctl replace`: moves exactly one node's replicas to another node. A dead node can also be
//! replaced by a new node started under its name, for example after losing its disk.

use std::time::{Duration, Instant};

use kvapi::plans::{ChangeRequest, MIGRATIONS_PATH, Migrations, PlanPhase};
use kvapi::{Client, Health, NodeStage, NodeStatus};
use placement::NodeName;

use crate::commands::change::{ApplyArgs, stage};
use crate::commands::migrate::{self, AUTOMATIC_REPAIR};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::Interrupts;
use crate::output::note;

/// How long to wait for the new node to register. It checks every five seconds whether the old node
/// is down.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `replace`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node to replace.
    old: NodeName,
    /// The spare node that replaces OLD. Omit it to replace a dead node with a new node started
    /// under the same name.
    new: Option<NodeName>,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let Args { old, new, when } = args;
    match new {
        Some(new) => {
            when.check()?;
            when.await_names(&globals.client(), std::slice::from_ref(&new)).await;
            stage(globals, vec![ChangeRequest::Replace { old, new }], when).await
        }
        None => {
            when.check()?;
            replace_lost(globals, &old, when).await
        }
    }
}

/// Replaces a dead node with the new node of the same name, or follows the repair that does so.
async fn replace_lost(globals: &Globals, name: &NodeName, when: ApplyArgs) -> Result<(), Failure> {
    let client = globals.client();
    await_replacement(&client, name).await?;

    let mut outcome = Ok(());
    if find_repair(&client, name).await.is_none() {
        let change = ChangeRequest::Replace { old: name.clone(), new: name.clone() };
        // The old replicas are already lost, so there is no grace period to wait for.
        outcome = stage(globals, vec![change], when.with_wait()).await;
        if outcome.as_ref().err().is_none_or(|failure| failure.exit == Exit::Interrupted) {
            return outcome;
        }
    }

    // The repair may have started meanwhile, and a repair of further nodes may supersede it.
    let mut followed = None;
    while let Some(plan) = find_repair(&client, name).await.filter(|plan| Some(*plan) != followed) {
        note(&format!("the automatic repair in plan {plan} replaces {name}"));
        outcome = migrate::follow(globals, plan, true, &mut Interrupts::listen()?).await;
        if outcome.as_ref().err().is_none_or(|failure| failure.exit == Exit::Interrupted) {
            break;
        }
        followed = Some(plan);
    }
    outcome
}

/// Returns the automatic repair in which the running node of this name replaces, or has replaced, a member.
async fn find_repair(client: &Client, name: &NodeName) -> Option<u64> {
    let migrations: Migrations = client.ask(MIGRATIONS_PATH).await.ok()?;
    let change = format!("replace the dead {name} with the new {name} ({AUTOMATIC_REPAIR})");
    let plan = migrations.plans.into_iter().find(|plan| plan.changes.contains(&change))?;

    let stage = match plan.phase {
        PlanPhase::Moving => NodeStage::Replacement,
        PlanPhase::Published | PlanPhase::Finished => NodeStage::Member,
        PlanPhase::Aborted => return None,
    };
    let nodes = client.status().await.ok()?.nodes;
    let is_running = |node: &NodeStatus| {
        node.name == *name
            && [stage, NodeStage::Member].contains(&node.stage)
            && node.info.is_some()
    };
    nodes.iter().any(is_running).then_some(plan.id)
}

/// If the old node is dead, waits up to `REGISTRATION_TIMEOUT` for its replacement. A timeout is
/// not an error here: the cluster reports what is missing when the change is staged.
async fn await_replacement(client: &Client, name: &NodeName) -> Result<(), Failure> {
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    let mut is_reported = false;
    loop {
        let nodes = client.status().await?.nodes;
        let named: Vec<&NodeStatus> = nodes.iter().filter(|node| node.name == *name).collect();
        // A node that has just died stops responding before it is marked down.
        let is_healthy = |node: &NodeStatus| node.info.is_some() && node.health == Health::Up;
        let has = |stage: NodeStage, is_up: bool| {
            named.iter().any(|node| node.stage == stage && is_healthy(node) == is_up)
        };
        let waits = has(NodeStage::Member, false) && !has(NodeStage::Replacement, true);
        if !waits || Instant::now() >= deadline {
            return Ok(());
        }
        if !is_reported {
            let timeout = REGISTRATION_TIMEOUT.as_secs();
            note(&format!("waiting up to {timeout} s for a new {name} to register"));
            is_reported = true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
