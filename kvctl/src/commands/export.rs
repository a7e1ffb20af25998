//! `kvctl export`: writes keys and values to a JSON Lines file.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use backup_format::Content;
use bytes::Bytes;
use kvapi::batch::decode_base64;
use kvapi::claim::is_marker;
use kvapi::scan::ScanOrder;
use kvapi::{ListedKey, ScanOptions, paths};
use placement::{PartitionBits, key_hash};
use serde::{Deserialize, Serialize};

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::listing::Listing;
use crate::output;
use crate::progress::Progress;

/// Number of keys between fsyncs, which bounds the work that a resumed export repeats.
const SYNC_EVERY: u64 = 100_000;

/// Shown in the help, and when an export starts.
pub const SPLIT_WARNING: &str = "An export is not a snapshot: if transactions run meanwhile, it \
    can have only a part of a transaction. `kvctl backup create` keeps transactions whole.";

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output file, or - for standard output. Run the command again to resume an interrupted export
    /// to a file.
    file: PathBuf,
    /// Export only keys with this prefix.
    #[arg(default_value = "")]
    prefix: OsString,
    /// Skip and report unavailable partitions. A partial export cannot be resumed.
    #[arg(long)]
    partial: bool,
}

/// One exported key. A key or value that is not UTF-8 is encoded as base64.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_b64: Option<String>,
    /// The media type that is stored with the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    /// Expiry time in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
}

impl Line {
    pub fn new(key: &[u8], Content { value, content_type, expires_at_ms }: Content<'_>) -> Self {
        let (key, key_b64) = text_or_base64(key);
        let (value, value_b64) = text_or_base64(value);
        Self {
            key,
            key_b64,
            content_type: content_type.map(str::to_owned),
            expires_at_ms,
            value,
            value_b64,
        }
    }

    /// Returns the key, or `None` if it is missing or is invalid base64.
    pub fn key_bytes(&self) -> Option<Bytes> {
        bytes_of(&self.key, &self.key_b64)
    }
}

impl From<ListedKey> for Line {
    fn from(ListedKey { key, value, content_type, expires_at_ms, .. }: ListedKey) -> Self {
        Self::new(
            &key,
            Content {
                value: &value.unwrap_or_default(),
                content_type: content_type.as_deref(),
                expires_at_ms,
            },
        )
    }
}

fn bytes_of(text: &Option<String>, base64: &Option<String>) -> Option<Bytes> {
    match (text, base64) {
        (Some(text), _) => Some(Bytes::copy_from_slice(text.as_bytes())),
        (None, base64) => decode_base64(base64.as_deref()?).map(Bytes::from),
    }
}

fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(paths::encode_key64(bytes))),
    }
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let prefix: Bytes = args.prefix.into_vec().into();
    if args.file.as_os_str() == "-" {
        return to_stdout(globals, prefix, args.partial).await;
    }

    let path = &args.file;
    if path.exists() {
        let message = format!("{} already exists", path.display());
        return Err(
            Failure::usage(message).with_hint("specify another file, or delete the existing file")
        );
    }

    if path.extension().is_some_and(|it| it == "gz" || it == "zst" || it == "zip") {
        output::note("warning: exports are not compressed; use `kvctl export - | gzip` for that");
    }

    let ring = globals.client().ring().await?.snapshot;
    // An export that has skipped partitions must not be continued as a complete one.
    let kind = format!("{}{}", ring.checksum(), if args.partial { " partial" } else { "" });
    let partial = partial_path(path, &kind, &prefix);
    let failed = |error: io::Error| {
        Failure::new(Exit::CheckFailed, format!("cannot write {}: {error}", partial.display()))
            .with_hint("run the same command again to resume")
    };

    let file =
        OpenOptions::new().create(true).append(true).mode(0o600).open(&partial).map_err(failed)?;
    if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
        let message = format!("another export is writing to {}", path.display());
        return Err(Failure::new(Exit::Conflict, message));
    }

    if args.partial {
        // Start over, because it is unknown which partitions the last attempt skipped.
        file.set_len(0).map_err(failed)?;
    }

    let after = last_key(&partial).map_err(failed)?;
    if after.is_some() {
        output::note("resuming after the last exported key");
    }

    let mut file = BufWriter::with_capacity(1 << 20, file);
    let write = |line: &str, number: u64| -> io::Result<()> {
        writeln!(file, "{line}")?;
        if number.is_multiple_of(SYNC_EVERY) {
            file.flush()?;
            file.get_ref().sync_data()?;
        }
        Ok(())
    };
    let listing = list(globals, prefix, after, args.partial).await?;
    let lines = each_line(listing, write, Some(ring.partition_bits()));
    let on_interrupt = || {
        Failure::interrupted("the export is incomplete")
            .with_hint("run the same command again to resume")
    };
    let count = unless_interrupted(lines, on_interrupt).await?.map_err(failed)?;

    // The file stays open, and so locked, until it has its final name.
    let file = file.into_inner().map_err(io::IntoInnerError::into_error).map_err(failed)?;
    file.sync_all().map_err(failed)?;
    fs::rename(&partial, path).map_err(failed)?;
    drop(file);

    output::note(&format!("{} exported to {}", output::count(count, "key"), path.display()));
    Ok(())
}

async fn to_stdout(globals: &Globals, prefix: Bytes, is_partial: bool) -> Result<(), Failure> {
    let mut stdout = BufWriter::new(io::stdout().lock());
    let write = |line: &str, _| writeln!(stdout, "{line}");

    let listing = list(globals, prefix, None, is_partial).await?;
    let written = each_line(listing, write, None).await?;
    written.map_err(|error| Failure::of_stdout(&error))?;

    stdout.flush().map_err(|error| Failure::of_stdout(&error))
}

async fn list(
    globals: &Globals,
    prefix: Bytes,
    after: Option<Bytes>,
    partial: bool,
) -> Result<Listing, Failure> {
    // Partition order is cheaper than key order, and can also resume after a key.
    let options =
        ScanOptions { prefix, after, order: ScanOrder::Partition, ..ScanOptions::default() };
    let client = globals.client().bypassing_closure().pin().await?;
    output::note(SPLIT_WARNING);
    Ok(Listing::begin(client, options.into(), partial).await)
}

/// Calls `write` with each key's line and its number, and shows progress if `partitions` is given.
/// The outer error comes from the cluster, the inner error from `write`.
async fn each_line(
    mut keys: Listing,
    mut write: impl FnMut(&str, u64) -> io::Result<()>,
    partitions: Option<PartitionBits>,
) -> Result<io::Result<u64>, Failure> {
    let progress =
        partitions.map(|bits| (bits, Progress::new(bits.count(), "partitions exported")));
    let mut count = 0;
    while let Some(found) = keys.next().await? {
        if is_marker(&found.key) {
            output::note(
                "warning: a restore or mirror is still filling this cluster, so keys may be missing",
            );
            continue;
        }
        if let Some((bits, progress)) = &progress {
            progress.set(bits.partition_of(key_hash(&found.key)).get());
        }
        let line = serde_json::to_string(&Line::from(found)).expect("it has only text");
        count += 1;
        if let Err(error) = write(&line, count) {
            return Ok(Err(error));
        }
    }
    keys.warn_of_missing();
    Ok(Ok(count))
}

/// Returns the last key of an interrupted export, and truncates whatever follows it, such as an
/// incomplete line.
fn last_key(path: &Path) -> io::Result<Option<Bytes>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut lines = BufReader::with_capacity(1 << 20, file);
    let mut whole = 0;
    let mut last = None;
    let mut line = Vec::new();
    while lines.read_until(b'\n', &mut line)? > 0 {
        let parsed = serde_json::from_slice::<Line>(&line).ok().and_then(|it| it.key_bytes());
        let Some(key) = parsed.filter(|_| line.ends_with(b"\n")) else { break };
        whole += line.len() as u64;
        last = Some(key);
        line.clear();
    }

    OpenOptions::new().write(true).open(path)?.set_len(whole)?;
    Ok(last)
}

/// Returns the path that an export writes to until it is complete. The path depends on the ring and
/// the prefix, so only an identical export resumes it.
fn partial_path(path: &Path, ring: &str, prefix: &[u8]) -> PathBuf {
    let what = key_hash(format!("{ring} {}", paths::encode_key64(prefix)).as_bytes());
    path.with_added_extension(format!("{what:016x}.partial"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_does_not_resume_with_another_prefix_or_cluster() {
        let partial = |ring, prefix: &str| partial_path("export".as_ref(), ring, prefix.as_bytes());
        assert_ne!(partial("a", "{t}/1"), partial("a", "{t}/"));
        assert_ne!(partial("a", ""), partial("b", ""));
    }

    #[test]
    fn an_export_resumes_after_its_last_complete_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("export");
        assert_eq!(last_key(&path).unwrap(), None);
        let whole = "{\"key\":\"a\",\"value\":\"1\"}\n{\"key_b64\":\"_w\",\"value\":\"2\"}\n";
        fs::write(&path, format!("{whole}{{\"key\":\"c\",\"val")).unwrap();
        assert_eq!(last_key(&path).unwrap(), Some(Bytes::from_static(b"\xff")));
        assert_eq!(fs::read_to_string(&path).unwrap(), whole);
    }
}
