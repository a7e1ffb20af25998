//! `kvnode unfence`: records an operator's decision about a fenced data directory.

use std::path::PathBuf;

use clap::Parser;
use kvcore::identity::{Fence, IdentityConflict};
use storage::SidecarFile;

use super::{Error, change_error, lock, print_line};
use crate::identity::admission::{Fenced, Starts};
use crate::runtime::clock;

/// Let a fenced node start again
///
/// A node is fenced when another process has its identity, or when the cluster has a history that
/// lacks its data. This command declares that this directory is the right one. Without --yes, it
/// only shows what that would mean.
#[derive(Debug, Parser)]
#[command(name = "kvnode unfence", bin_name = "kvnode unfence")]
pub(super) struct Args {
    /// Data directory of the stopped node
    #[arg(value_name = "DATA_DIR")]
    directory: PathBuf,
    /// Accept the recovery instead, and delete the replicas that it did not include
    #[arg(long)]
    discard: bool,
    /// Make the change
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(Args { directory, discard, yes }: &Args) -> Result<(), Error> {
    let (held, _lock) = lock(directory)?;
    let change_failed = change_error(directory);
    let Some(Fenced { fence, reason }) = Fenced::read(&held).map_err(&change_failed)? else {
        print_line(&format!("{} is not fenced", directory.display()));
        return Ok(());
    };

    let mut starts: Starts = Starts::read(&held).map_err(&change_failed)?;
    let usage = |advice: &str| Err(Error::Usage(format!("{reason}. {advice}")));
    if *discard && !starts.decisions.discard(&fence) {
        return usage("--discard applies only to replicas that a recovery did not include");
    }
    if !discard && !starts.decisions.keep(&fence, &mut starts.lineage, clock::wall_ms()) {
        return usage(
            "That recovery cannot be overruled. Save the keys with `kvnode backup --partial`, then pass --discard",
        );
    }

    let consequence = match fence {
        _ if *discard => "The node deletes those replicas after its next start.",
        Fence::Rejected { .. } => {
            "This directory becomes the node, and every other copy of it is rejected. Stop any copy that still runs. \
             Writes that the node acknowledged from another copy may be lost."
        }
        Fence::Evicted { .. } | Fence::LeftOut { .. } | Fence::Rival { .. } => {
            "The cluster continues with this node's history. Nodes with the other history stop and keep their data, and \
             their writes are no longer served."
        }
    };
    print_line(&format!("{reason}.\n{consequence}"));
    if !yes {
        return Err(Error::Usage("nothing was changed: pass --yes to continue".to_owned()));
    }

    SidecarFile::Starts.write(&held, &starts).map_err(&change_failed)?;
    if matches!(fence, Fence::Rejected { reason: IdentityConflict::Outvoted, .. }) {
        SidecarFile::Peers.remove(&held).map_err(&change_failed)?;
    }
    SidecarFile::Fenced.remove(&held).map_err(&change_failed)?;

    print_line(&format!("{} is unfenced: start the node", directory.display()));
    Ok(())
}
