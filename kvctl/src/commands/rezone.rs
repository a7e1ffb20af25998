//! `kvctl rezone`: changes a node's zone.

use kvapi::plans::ChangeRequest;
use placement::{NodeName, Zone};

use crate::commands::change::{ApplyArgs, stage};
use crate::exit::Failure;
use crate::globals::Globals;

/// Arguments of `rezone`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the node.
    node: NodeName,
    /// The zone that the node is in now. Also start the node with this --zone.
    zone: Zone,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let change = ChangeRequest::Rezone { node: args.node, zone: args.zone };
    stage(globals, vec![change], args.when).await
}
