//! Measures catch-up from a large snapshot: `absence --mebibytes 256`.

use clap::Parser;
use integration_tests::absence::{AbsenceOptions, TransferFault, run};

/// Kills a node of a local cluster, writes data, and restarts the node. Kills it again during the
/// snapshot transfer.
#[derive(Debug, Parser)]
struct Arguments {
    /// Size of the snapshot in MiB.
    #[arg(long, default_value_t = 256)]
    mebibytes: u64,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Arguments { mebibytes } = Arguments::parse();
    let options = AbsenceOptions {
        values: mebibytes * 8,
        value_bytes: 128 << 10,
        rounds: 1,
        fault: TransferFault::KillReceiver,
    };
    println!("{:#?}", run(options).await?);
    Ok(())
}
