//! `kvctl del`: deletes a key, all keys with a prefix, or all keys. An absent key is not an error.

use std::cell::Cell;
use std::ffi::OsString;
use std::future::ready;
use std::os::unix::ffi::OsStringExt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt;
use kvapi::batch::is_for_now;
use kvapi::claim::is_marker;
use kvapi::scan::ScanOrder;
use kvapi::{
    Client, ClientError, IdempotencyKey, ListedKey, Precondition, Problem, ProblemCode, Scan,
    ScanOptions,
};
use retry::Backoff;
use serde_json::json;

use crate::commands::put::explain;
use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::{key_of, parse_if_version};
use crate::interrupts::unless_interrupted;
use crate::output::{self, Format, printable};
use crate::progress::Progress;

/// Keys in one batch, and batches in flight. Consecutive batches go to the same partition, so
/// together they stay below its queue of 1024 writes and leave space for other clients.
const BATCH_KEYS: usize = 200;
const BATCHES_IN_FLIGHT: usize = 4;
/// Rejected deletions are retried at least this long: mass deletion can itself cause overload until
/// compactions catch up.
const RETRY_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// Arguments of `del`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key.
    #[arg(required_unless_present_any = ["prefix", "all"])]
    key: Option<OsString>,
    /// Decode KEY as unpadded base64url.
    #[arg(long)]
    key_base64: bool,
    /// Delete only if the key has this version; * matches any existing version.
    #[arg(long, value_name = "VERSION", value_parser = parse_if_version)]
    if_version: Option<Precondition>,
    /// Delete all keys with this prefix. Keys that are written during the deletion may remain.
    #[arg(long, conflicts_with_all = ["key", "key_base64", "if_version"])]
    prefix: Option<OsString>,
    /// Delete all keys in the cluster, except the marker of a mirror or a restore. Keys that are
    /// written during the deletion may remain.
    #[arg(long, conflicts_with_all = ["key", "key_base64", "if_version", "prefix"])]
    all: bool,
    /// Skip the confirmation prompt of --prefix and --all; required when there is no terminal.
    #[arg(long)]
    yes: bool,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    if args.all {
        return delete_many(globals, Bytes::new(), args.yes).await;
    }
    if let Some(prefix) = args.prefix {
        // Most likely a shell variable that was not set.
        if prefix.is_empty() {
            let failure = Failure::usage("an empty prefix matches all keys: nothing was deleted");
            return Err(failure.with_hint("`kvctl del --all` deletes all keys"));
        }
        return delete_many(globals, prefix.into_vec().into(), args.yes).await;
    }
    let key = key_of(args.key.unwrap_or_default(), args.key_base64)?;
    let precondition = args.if_version.unwrap_or_default();
    let client = globals.client().with_idempotency_key(IdempotencyKey::for_one_call());
    let response = client.delete(&key, precondition).await.map_err(explain)?;
    match globals.output {
        Format::Table => Ok(()),
        Format::Json => output::json(&json!({
            "partition": response.meta.partition.map(placement::PartitionId::get),
            "served_by": response.meta.served_by,
        })),
    }
}

/// Deletes all keys with a prefix, which is empty for `--all`. Each delete is conditional on the
/// listed version.
async fn delete_many(globals: &Globals, prefix: Bytes, is_confirmed: bool) -> Result<(), Failure> {
    let client = globals.client();

    // In key order every page would seek in every partition, and over the tombstones at its start.
    // In partition order a page resumes after the last key, ahead of all deletions.
    let order = ScanOrder::Partition;
    let options = ScanOptions { prefix, keys_only: true, order, ..ScanOptions::default() };

    let tally = Tally::default();
    if confirm(globals, &client, &options, is_confirmed).await? {
        let work = async {
            let progress = Progress::without_total("keys deleted");
            let keys = client.scan(options).try_filter(|found| ready(!is_kept_marker(&found.key)));
            let batches = keys.try_chunks(BATCH_KEYS).map_err(|error| error.1.into());

            let timeout = globals.timeout.max(RETRY_TIMEOUT_MIN);
            let delete = async |keys| {
                delete_batch(&client, keys, timeout, &tally).await?;
                progress.set(tally.deleted.get());
                Ok(())
            };
            batches.try_for_each_concurrent(BATCHES_IN_FLIGHT, &delete).await
        };

        let on_interrupt = || Failure::interrupted("run the same command again to delete the rest");
        let ended = unless_interrupted(work, on_interrupt).await;
        ended.map_err(|failure| with_progress(tally.deleted.get(), failure))?;
    }

    let deleted = tally.deleted.get();
    let kept = tally.kept.get();
    match globals.output {
        Format::Table => {
            let kept = match kept {
                0 => String::new(),
                kept => format!("; kept {kept} that were modified concurrently"),
            };
            output::note(&format!("deleted {}{kept}", output::count(deleted, "key")));
            Ok(())
        }
        Format::Json => output::json(&json!({ "deleted": deleted, "kept": kept })),
    }
}

/// Returns whether `key` is a marker, and reports that it is kept. Without its marker, an
/// incomplete mirror or restore would look complete.
fn is_kept_marker(key: &[u8]) -> bool {
    let is_kept = is_marker(key);
    if is_kept {
        let key = printable(key);
        output::note(&format!(
            "kept {key}, which marks a mirror or an unfinished restore; `kvctl del {key}` deletes it"
        ));
    }
    is_kept
}

/// Asks for confirmation, with the number of keys on the first page. Returns false if no key has
/// the prefix.
async fn confirm(
    globals: &Globals,
    client: &Client,
    options: &ScanOptions,
    is_confirmed: bool,
) -> Result<bool, Failure> {
    if is_confirmed {
        return Ok(true);
    }
    let mut scan = Scan::from(options.clone());
    let mut first = client.next_page(&mut scan).await?.unwrap_or_default();
    first.retain(|found| !is_marker(&found.key));
    let more = if scan.is_finished() { "" } else { "at least " };
    let keys = format!("{more}{}", output::count(first.len() as u64, "key"));
    let prompt = if options.prefix.is_empty() {
        let cluster = globals.endpoints.first().map(ToString::to_string).unwrap_or_default();
        format!("This deletes ALL keys in the cluster at {cluster} ({keys}) and cannot be undone.")
    } else if first.is_empty() && scan.is_finished() {
        return Ok(false);
    } else {
        format!("This deletes {keys} with the prefix `{}`.", printable(&options.prefix))
    };
    output::confirm(&prompt, false)?;
    Ok(true)
}

/// Running counts of the listed keys by outcome.
#[derive(Debug, Default)]
struct Tally {
    /// Keys that no longer exist. After a retry it is unknown which client deleted a key, so all
    /// such keys count.
    deleted: Cell<u64>,
    /// Keys that were written after they were listed.
    kept: Cell<u64>,
}

/// Deletes a batch of keys. Temporary failures are retried until no key has succeeded for
/// `timeout`.
async fn delete_batch(
    client: &Client,
    mut keys: Vec<ListedKey>,
    timeout: Duration,
    tally: &Tally,
) -> Result<(), Failure> {
    let mut progressed_at = Instant::now();
    let mut backoff = Backoff::JOB;
    loop {
        let results = client.delete_listed(&keys).await?;

        let sent = keys.len();
        let mut failure = None;
        for (key, result) in std::mem::take(&mut keys).into_iter().zip(results) {
            let counter = match result.problem {
                None => &tally.deleted,
                Some(problem) if problem.code == ProblemCode::PreconditionFailed => {
                    if result.version.is_some() { &tally.kept } else { &tally.deleted }
                }
                Some(problem) => {
                    keys.push(key);
                    // Prefer reporting a permanent failure.
                    failure = failure.filter(|earlier| !is_temporary(earlier)).or(Some(problem));
                    continue;
                }
            };
            counter.update(|count| count + 1);
        }

        let Some(problem) = failure else { return Ok(()) };
        if keys.len() < sent {
            progressed_at = Instant::now();
            backoff = Backoff::JOB;
        }

        if !is_temporary(&problem) || progressed_at.elapsed() >= timeout {
            return Err(ClientError::Problem(Box::new(problem)).into());
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Returns whether a deletion may succeed on retry. That includes a disk too full even for
/// deletions, because earlier deletions free space.
fn is_temporary(problem: &Problem) -> bool {
    is_for_now(problem.status) && problem.code != ProblemCode::ReadOnly
}

/// Adds the number of deleted keys to a failure.
fn with_progress(deleted: u64, failure: Failure) -> Failure {
    let message = format!("stopped after deleting {deleted} keys: {}", failure.message);
    Failure { message, ..failure }
}
