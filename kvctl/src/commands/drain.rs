//! `kvctl drain`: removes live nodes from the ring.

use kvapi::plans::ChangeRequest;
use placement::NodeName;

use crate::commands::change::{ApplyArgs, stage};
use crate::exit::Failure;
use crate::globals::Globals;

/// Arguments of `drain`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Names of the nodes.
    #[arg(required = true)]
    nodes: Vec<NodeName>,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let changes = args.nodes.into_iter().map(|node| ChangeRequest::Drain { node }).collect();
    stage(globals, changes, args.when).await
}
