//! `kvctl remove`: evicts a dead node. A node in the ring is removed by a plan, any other node
//! immediately.

use kvapi::ClientError;
use kvapi::plans::{ChangeRequest, Done, REMOVE_NODE_PATH, RemoveNodeRequest};
use placement::NodeName;

use crate::commands::change::{ApplyArgs, proceed, request};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};

/// Arguments of `remove`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the dead node.
    node: NodeName,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let Args { node, when } = args;
    let change = ChangeRequest::Remove { node: node.clone() };
    when.check()?;
    match request(globals, vec![change], when).await? {
        Err(error) if is_outside_ring(&error) => remove_immediately(globals, node, when.yes).await,
        draft => proceed(globals, &draft?, 1, when).await,
    }
}

/// Whether the cluster rejected the change because the node is not in the ring.
fn is_outside_ring(error: &ClientError) -> bool {
    error.problem().is_some_and(|problem| problem.rule.as_deref() == Some("unknown-node"))
}

async fn remove_immediately(globals: &Globals, node: NodeName, yes: bool) -> Result<(), Failure> {
    let consequence = format!(
        "{node} is not in the ring, so removing it needs no plan. Once removed, {node} cannot rejoin \
         with its old data directory."
    );
    output::confirm(&consequence, yes)?;
    let request = RemoveNodeRequest { node: node.clone() };
    let done: Done = globals.client().order(REMOVE_NODE_PATH, &request).await?;
    match globals.output {
        Format::Json => output::json(&done),
        Format::Table => output::text(&format!("removed {node}\n")),
    }
}
