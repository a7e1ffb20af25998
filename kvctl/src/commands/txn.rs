//! `kvctl txn`: executes the operations in a file as one transaction.

use std::path::PathBuf;

use kvapi::batch::is_for_now;
use kvapi::{IdempotencyKey, Outcome};

use super::batch::{Operations, Printer};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output;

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
    let key = args.idempotency_key.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    let client = globals.client().with_idempotency_key(IdempotencyKey::new(key.as_str())?);
    let ops = Operations::check(&args.file, true)?.next_batch()?;
    let is_read_only = ops.iter().all(|op| !op.base.op.is_write());

    let results = match client.execute_txn(ops).await {
        Ok(response) => response.results,
        Err(error) if error.outcome() == Outcome::Unknown => {
            let hint = format!("within ten minutes, run it again with the idempotency key {key}");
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
