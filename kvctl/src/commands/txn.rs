//! `kvctl txn`: executes the operations in a file as one transaction.

use std::path::PathBuf;
use std::time::Duration;

use kvapi::batch::is_for_now;
use kvapi::{IdempotencyKey, Outcome};

use super::batch::{Operations, Printer};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output;

/// The window of a generated idempotency key, the same as that of a given key.
const WINDOW: Duration = Duration::from_secs(600);

/// Arguments of `txn`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// File with up to 1000 JSON operations on any keys, as for `kvctl batch`. Use - for standard
    /// input.
    file: PathBuf,
    /// Identifies the transaction, in up to 64 characters. If you run the same file with the same
    /// key within ten minutes, the transaction is applied only once.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let given_key = args.idempotency_key.map(IdempotencyKey::new).transpose()?;
    let ops = Operations::check(&args.file, true)?.next_batch()?;
    let is_read_only = ops.iter().all(|op| !op.op.is_write());

    let client = globals.client();
    let key = match given_key {
        Some(key) => key,
        None => client.generate_idempotency_key(WINDOW).await?,
    };

    let results = match client.with_idempotency_key(key.clone()).txn(ops).await {
        Ok(response) => response.results,
        Err(error) if error.outcome() == Outcome::Unknown => {
            let hint = format!(
                "within ten minutes of the first run, run it again with the idempotency key {}",
                key.as_str()
            );
            return Err(Failure::from(error).with_hint(hint));
        }
        Err(error) => return Err(error.into()),
    };

    let mut printer = Printer::new(globals.output);
    printer.print(&results);
    printer.finish()?;

    match results.iter().position(|result| is_for_now(result.status)) {
        None => Ok(()),
        Some(index) if is_read_only => {
            let message = format!("operation {index} could not read its key");
            Err(Failure::new(Exit::Unreachable, message))
        }
        Some(index) => {
            output::note(&format!(
                "warning: the transaction is committed, but operation {index} has lost its value"
            ));
            Ok(())
        }
    }
}
