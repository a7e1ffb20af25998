//! Kills nodes in every stage of a join and a drain: `matrix`, or `matrix --part 3 --parts 8`.

use std::path::PathBuf;

use clap::Parser;
use integration_tests::matrix::{Older, cells, part_of, run};

/// Runs the kill matrix on a local cluster and prints a line for each cell.
#[derive(Debug, Parser)]
struct Arguments {
    /// Runs one of this many parts only.
    #[arg(long, default_value_t = 1)]
    parts: usize,
    /// Which of them, from 0.
    #[arg(long, default_value_t = 0)]
    part: usize,
    /// Runs the cells whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// `kvnode-faults` of an earlier release, to run beside the current one.
    #[arg(long)]
    old: Option<PathBuf>,
    /// The nodes that run it. Replicas move between nodes 1 and 4.
    #[arg(long, value_delimiter = ',', default_value = "1,2", requires = "old")]
    old_nodes: Vec<usize>,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { parts, part, only, old, old_nodes } = Arguments::parse();
    let mut chosen = part_of(&cells(), part, parts);
    chosen.retain(|cell| cell.to_string().contains(&only));
    println!("{} of {} cells", chosen.len(), cells().len());
    let older = old.map(|program| Older { program, nodes: old_nodes });
    let lines = run(&chosen, older.as_ref()).await?;
    println!("{} cells passed", lines.len());
    Ok(())
}
