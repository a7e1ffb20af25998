//! A cluster with ten times more data than memory: `capacity --gibibytes 10 --memory-mebibytes 1024`.

use anyhow::bail;
use clap::Parser;
use integration_tests::capacity::{Options, run};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let options = Options::parse();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // Dropping the run kills its nodes, and removes their data and cgroups.
    tokio::select! {
        ended = Box::pin(run(&options)) => ended,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}
