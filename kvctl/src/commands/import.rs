//! `kvctl import`: writes the keys in a file to a cluster.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;

use kvapi::batch::{BATCH_OPS_MAX, BatchOp, OpKind, TtlField};
use kvapi::moment::now_ms;
use kvapi::paths::encode_key64;
use kvapi::{Ttl, bulk};
use tokio::sync::mpsc;

use crate::commands::export::{Line, is_marker};
use crate::exit::Failure;
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::output;
use crate::progress::Progress;

/// Bytes of lines that are sent at once.
const BATCH_BYTES: usize = 2 << 20;

/// Arguments of `import`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// File written by `kvctl export`, or - for standard input. Existing keys are overwritten.
    file: PathBuf,
    /// Line number to start from, to resume an interrupted import.
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 1,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    from_line: u64,
}

/// Runs the command.
pub async fn run(globals: &Globals, Args { file, from_line }: Args) -> Result<(), Failure> {
    let name = file.display().to_string();
    let unreadable = |error: io::Error| Failure::usage(format!("cannot read {name}: {error}"));
    let (mut batches, total) = match file.as_os_str() == "-" {
        true => (read(BufReader::new(io::stdin()), from_line), None),
        false => {
            let file = File::open(&file).map_err(unreadable)?;
            let total = file.metadata().map_err(unreadable)?.len();
            // How much of it is left out is not known.
            (read(BufReader::new(file), from_line), Some(total).filter(|_| from_line == 1))
        }
    };
    let client = globals.client();
    let (done, mut expired) = (Cell::new(from_line - 1), 0_u64);
    let work = async {
        let progress = Progress::of_bytes(total, "imported");
        while let Some(lines) = batches.recv().await {
            let (mut ops, mut number, mut bytes) = (Vec::new(), done.get(), 0);
            for line in lines.map_err(unreadable)? {
                number += 1;
                bytes += line.len() as u64 + 1;
                if line.trim().is_empty() {
                    continue;
                }
                let wrong = |reason| format!("line {number} of {name}: {reason}");
                match parse(&line).map_err(|reason| Failure::usage(wrong(reason)))? {
                    Parsed::Put(op) => ops.push(*op),
                    Parsed::Expired => expired += 1,
                    Parsed::Marker => output::note(&format!(
                        "skipping line {number}: it is a restore or mirror marker"
                    )),
                }
            }
            bulk::execute(&client, ops).await?;
            done.set(number);
            progress.add(bytes);
        }
        Ok(())
    };
    let left = || Failure::interrupted("the import is incomplete");
    unless_interrupted(work, left).await.map_err(|failure| go_on(done.get(), failure))?;
    let left_out = match expired {
        0 => String::new(),
        expired => format!("; skipped {} that had expired", output::count(expired, "key")),
    };
    output::note(&format!("{name} imported{left_out}"));
    Ok(())
}

/// Lines from one on, as many as are sent at once, until there are none. They are read by a thread of their own: who
/// waits for standard input can be interrupted then.
fn read(
    file: impl BufRead + Send + 'static,
    from_line: u64,
) -> mpsc::Receiver<io::Result<Vec<String>>> {
    let (sender, batches) = mpsc::channel(1);
    let skipped = usize::try_from(from_line - 1).unwrap_or(usize::MAX);
    std::thread::spawn(move || {
        let mut lines = file.lines().skip(skipped);
        loop {
            let batch = next_batch(&mut lines);
            let is_last = batch.as_ref().map_or(true, Vec::is_empty);
            if sender.blocking_send(batch).is_err() || is_last {
                return;
            }
        }
    });
    batches
}

fn next_batch(lines: &mut impl Iterator<Item = io::Result<String>>) -> io::Result<Vec<String>> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_OPS_MAX && bytes < BATCH_BYTES {
        let Some(line) = lines.next().transpose()? else { break };
        bytes += line.len();
        batch.push(line);
    }
    Ok(batch)
}

/// Says where to go on after a failure.
fn go_on(done: u64, failure: Failure) -> Failure {
    match done {
        0 => failure,
        done => failure
            .with_hint(format!("{done} lines were imported; resume with --from-line {}", done + 1)),
    }
}

enum Parsed {
    Put(Box<BatchOp>),
    Expired,
    Marker,
}

fn parse(line: &str) -> Result<Parsed, String> {
    let line: Line = serde_json::from_str(line).map_err(|error| error.to_string())?;
    let key = line.key_bytes().ok_or("missing `key` or `key_b64`")?;
    kvapi::paths::decode_key64(&encode_key64(&key)).map_err(|error| error.to_string())?;
    let value = line.value_bytes().ok_or("missing `value` or `value_b64`")?;
    if is_marker(&key) {
        return Ok(Parsed::Marker);
    }
    let ttl = match line.expires_at_ms {
        None => None,
        Some(at_ms) if at_ms <= now_ms() => return Ok(Parsed::Expired),
        Some(at_ms) => Some(TtlField::Text(Ttl::Until(at_ms).to_string())),
    };
    let (value_b64, content_type) = (Some(encode_key64(&value)), line.content_type);
    Ok(Parsed::Put(Box::new(BatchOp {
        value_b64,
        content_type,
        ttl,
        ..bulk::op(OpKind::Put, &key)
    })))
}
