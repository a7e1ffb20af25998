//! `kvctl replace`: another node takes exactly what a node has. A dead node gives way to a new one that
//! was started under its name, as after the loss of its disk.

use std::time::{Duration, Instant};

use kvapi::plans::ChangeRequest;
use kvapi::{Client, Health, NodeStage, NodeStatus};
use placement::NodeName;

use crate::commands::change::{When, stage};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::note;

/// Time for a new node to register: it asks every five seconds whether the old one is down.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two looks at the cluster.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Arguments of `replace`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node to replace.
    old: NodeName,
    /// The spare node that replaces OLD. Omit it to replace a dead node with a new node started
    /// under the same name.
    new: Option<NodeName>,
    #[command(flatten)]
    when: When,
}

/// Runs the command.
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
            await_replacement(&globals.client(), &old).await?;
            let change = ChangeRequest::Replace { old: old.clone(), new: old };
            // Old copies are lost already: there is no grace to wait for.
            stage(globals, vec![change], when.to_the_end()).await
        }
    }
}

/// Waits a moment for the new node, if the old one is dead. What is missing then the cluster says best.
async fn await_replacement(client: &Client, name: &NodeName) -> Result<(), Failure> {
    let give_up = Instant::now() + REGISTRATION_TIMEOUT;
    let mut is_told = false;
    loop {
        let nodes = client.status().await?.nodes;
        let named: Vec<&NodeStatus> = nodes.iter().filter(|node| node.name == *name).collect();
        // Who died a moment ago does not answer any more, and is not yet known to be down.
        let is_well = |node: &NodeStatus| node.info.is_some() && node.health == Health::Up;
        let has = |stage: NodeStage, is_up: bool| {
            named.iter().any(|node| node.stage == stage && is_well(node) == is_up)
        };
        let waits = has(NodeStage::Member, false) && !has(NodeStage::Replacement, true);
        if !waits || Instant::now() >= give_up {
            return Ok(());
        }
        if !is_told {
            let patience = REGISTRATION_TIMEOUT.as_secs();
            note(&format!("waiting up to {patience} s for a new {name} to register"));
            is_told = true;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
