//! `kvctl join`: adds spare nodes to the ring.

use kvapi::plans::ChangeRequest;
use kvapi::{Client, Health, NodeStage, NodeStatus};
use placement::{NodeName, NodeState};

use crate::commands::change::{ApplyArgs, stage};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;

/// Arguments of `join`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Names of the spare nodes.
    #[arg(required_unless_present = "all_spares")]
    nodes: Vec<NodeName>,
    /// Add all spare nodes that are up.
    #[arg(long, conflicts_with = "nodes")]
    all_spares: bool,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    args.when.check()?;
    let client = globals.client();
    let nodes = if args.all_spares {
        args.when.await_nodes(&client, "a spare node", |nodes| nodes.iter().any(is_spare)).await;
        spares(&client).await?
    } else {
        args.when.await_names(&client, &args.nodes).await;
        args.nodes
    };
    let changes = nodes.into_iter().map(|node| ChangeRequest::Join { node }).collect();
    stage(globals, changes, args.when).await
}

fn is_spare(node: &NodeStatus) -> bool {
    // Either sign is enough: a restarted node responds before the others consider it up, and a
    // newly registered node may not have been contacted yet.
    let is_up = node.info.is_some() || node.health == Health::Up;
    node.stage == NodeStage::Spare && node.state == NodeState::Spare && is_up
}

async fn spares(client: &Client) -> Result<Vec<NodeName>, Failure> {
    let mut nodes = client.status().await?.nodes;
    nodes.sort_by(|left, right| (&left.zone, &left.name).cmp(&(&right.zone, &right.name)));
    let spares: Vec<NodeName> = nodes.into_iter().filter(is_spare).map(|node| node.name).collect();
    match spares.is_empty() {
        true => {
            let failure = Failure::new(Exit::NotFound, "no spare node is up");
            Err(failure.with_hint(
                "start another kvnode with --seeds, or run `kvctl dev add` for a local cluster",
            ))
        }
        false => Ok(spares),
    }
}
