//! `kvctl reweight`: changes a node's weight.

use kvapi::plans::ChangeRequest;
use placement::NodeName;

use crate::commands::change::{ApplyArgs, stage};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::positive;

/// Arguments of `reweight`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the node.
    node: NodeName,
    /// New weight, 1 or more: the node's share of the data relative to other nodes.
    #[arg(value_parser = positive::<u32>)]
    weight: u32,
    #[command(flatten)]
    when: ApplyArgs,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let change = ChangeRequest::Reweight { node: args.node, weight: args.weight };
    stage(globals, vec![change], args.when).await
}
