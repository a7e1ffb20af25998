//! Kills nodes in every stage of a plan: `matrix`, or `matrix --part 3 --parts 8`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use integration_tests::matrix::{OldRelease, cells, part_of, policy_cells, run};

/// Minimum interval between the writes of one writer.
const PACE: Duration = Duration::from_millis(20);

/// Runs the kill matrix on a local cluster and prints a line for each cell.
#[derive(Debug, Parser)]
struct Arguments {
    /// Split the matrix into this many parts, and run only one.
    #[arg(long, default_value_t = 1)]
    parts: usize,
    /// The part to run, counting from 0.
    #[arg(long, default_value_t = 0)]
    part: usize,
    /// Run only the cells whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Path of `kvnode-faults` from the last release, for a mixed-version cluster.
    #[arg(long)]
    old: Option<PathBuf>,
    /// The nodes that run the last release. Replicas move between nodes 1 and 4.
    #[arg(long, value_delimiter = ',', default_value = "1,2", requires = "old")]
    old_nodes: Vec<usize>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { parts, part, only, old, old_nodes } = Arguments::parse();
    let old_release = old.map(|binary| OldRelease { binary, nodes: old_nodes });
    for all in [cells(), policy_cells()] {
        let mut chosen = part_of(&all, part, parts);
        chosen.retain(|cell| cell.to_string().contains(&only));
        println!("{} of {} cells", chosen.len(), all.len());
        let lines = run(&chosen, PACE, old_release.as_ref()).await?;
        println!("{} cells passed", lines.len());
    }
    Ok(())
}
