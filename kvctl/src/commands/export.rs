//! `kvctl export`: writes keys and values to a JSON Lines file.

mod output_file;
mod sink;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use backup::{Export, Exported, ReadOptions, Source};
use backup_format::{Content, Item};
use bytes::Bytes;
use kvapi::batch::decode_base64;
use kvapi::scan::ScanOrder;
use kvapi::{Client, ErrorKind, ListedKey, Scan, ScanOptions, paths};
use placement::key_tag;
use serde::{Deserialize, Serialize};

use self::output_file::OutputFile;
use self::sink::Sink;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::interrupts::unless_interrupted;
use crate::libraries::Stderr;
use crate::listing::Listing;
use crate::output;

const NO_SNAPSHOT: &str =
    "pass --no-snapshot to read the keys at different times, which can split transactions";

/// Arguments of `export`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output file, or - for standard output. Run the command again to resume an interrupted export
    /// to a file.
    file: PathBuf,
    /// Export only keys with this prefix.
    #[arg(default_value = "")]
    prefix: OsString,
    /// Read the keys at different times, which can split transactions; needs read access only to the prefix.
    #[arg(long)]
    no_snapshot: bool,
    /// Skip and report unavailable partitions; implies --no-snapshot. A partial export cannot be resumed.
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
    let prefix: Bytes = args.prefix.clone().into_vec().into();
    let is_stdout = args.file.as_os_str() == "-";
    if !is_stdout {
        OutputFile::check_name(&args.file)?;
    }

    let client = globals.client().bypassing_closure().pin().await?;
    let mut sink = match is_stdout {
        true => Sink::stdout()?,
        false => {
            let ring = client.ring().await?.snapshot;
            let file =
                OutputFile::open(&args.file, &ring.checksum().to_string(), &prefix, args.partial)?;
            Sink::file(file, ring.partition_bits())
        }
    };

    let mut export = None;
    let copy = async {
        if args.no_snapshot || args.partial {
            scan(&client, &prefix, args.partial, &mut sink).await?;
        } else if !read_single_page(&client, &prefix, &mut sink).await? {
            let export = export.insert(open_cut(&client, &mut sink).await?);
            read_cut(export, &prefix, &mut sink).await?;
        }
        sink.finish().await
    };
    let on_interrupt = || match Failure::interrupted("the export is incomplete") {
        failure if is_stdout => failure,
        failure => failure.with_hint("run the same command again within ten minutes to resume"),
    };
    let copied = unless_interrupted(Box::pin(copy), on_interrupt).await;

    let is_resumable = sink.close();
    if let Some(export) = export.filter(|_| !is_resumable) {
        export.release().await;
    }
    copied
}

/// Reads the keys without a snapshot.
async fn scan(
    client: &Client,
    prefix: &Bytes,
    is_partial: bool,
    sink: &mut Sink,
) -> Result<(), Failure> {
    sink.set_cut(None)?;

    let options = ScanOptions { after: sink.resumed_after(), ..scan_options(prefix) };
    let mut keys = Listing::begin(client.clone(), options.into(), is_partial).await;
    while let Some(found) = keys.next().await? {
        sink.add(&found.key.clone(), &found.into()).await?;
    }
    keys.warn_of_missing();
    Ok(())
}

/// Reads the keys of a tag if they fit in one page, which is a snapshot that holds no writes and needs no
/// access to other keys. Returns whether they fit.
async fn read_single_page(
    client: &Client,
    prefix: &Bytes,
    sink: &mut Sink,
) -> Result<bool, Failure> {
    if key_tag(prefix).is_none() || sink.resumed_after().is_some() {
        return Ok(false);
    }
    let mut scan = Scan::from(scan_options(prefix));
    let keys = client.next_page(&mut scan).await?.unwrap_or_default();
    if !scan.is_finished() {
        return Ok(false);
    }

    sink.set_cut(None)?;
    for found in keys {
        sink.add(&found.key.clone(), &found.into()).await?;
    }
    Ok(true)
}

/// Partition order is cheaper than key order, and is also the order in which a cut is read.
fn scan_options(prefix: &Bytes) -> ScanOptions {
    ScanOptions { prefix: prefix.clone(), order: ScanOrder::Partition, ..ScanOptions::default() }
}

/// Takes a cut, or continues with the cut of the interrupted export.
async fn open_cut(client: &Client, sink: &mut Sink) -> Result<Export, Failure> {
    let options = ReadOptions { timeout: client.deadline(), bytes_per_second: None, stale: false };
    let source = Source::new(client.clone(), options, Stderr::shared());

    if sink.resumed_after().is_some() {
        let cut = sink.cut().ok_or_else(|| cut_lost("the interrupted export has no cut", sink))?;
        return Ok(Export::resume(source, &cut, &Stderr::shared()).await?);
    }
    Export::begin(source, &Stderr::shared()).await.map_err(explain)
}

async fn read_cut(export: &Export, prefix: &Bytes, sink: &mut Sink) -> Result<(), Failure> {
    let after = sink.resumed_after();
    if after.is_none() {
        sink.set_cut(export.cut())?;
    }

    let add = async |records: Vec<Item>| {
        for record in &records {
            let Some(content) = record.content() else { continue };
            sink.add(record.key(), &Line::new(record.key(), content)).await?;
        }
        Ok::<_, Failure>(())
    };
    match export.read(prefix, after.as_ref(), add).await {
        Ok(Exported::All) => Ok(()),
        Ok(Exported::CutLost(reason)) => Err(cut_lost(&reason, sink)),
        Err(failure) if failure.exit == Exit::Unreachable => Err(with_outage_hint(failure)),
        Err(failure) => Err(failure),
    }
}

/// Replaces the advice for backups.
fn explain(error: backup::Error) -> Failure {
    if error.is_forbidden() {
        let message = "a snapshot needs a token that can read all keys, unless the prefix has a tag and \
            at most 1,000 keys and 4 MiB";
        return Failure::new(Exit::Auth, message).with_hint(NO_SNAPSHOT);
    }
    match error.kind() == ErrorKind::Unavailable {
        true => with_outage_hint(error.into()),
        false => error.into(),
    }
}

fn with_outage_hint(failure: Failure) -> Failure {
    failure.with_hint(format!(
        "check `kvctl status`, or {NO_SNAPSHOT}; --partial also skips unavailable partitions"
    ))
}

fn cut_lost(reason: &str, sink: &Sink) -> Failure {
    let start_over = match sink.unfinished_path() {
        Some(path) => format!("delete {} to start over", output::shell_word(path)),
        None => "run the command again".to_owned(),
    };
    Failure::new(Exit::Conflict, format!("the export cannot continue as a snapshot: {reason}"))
        .with_hint(format!("{start_over}, or {NO_SNAPSHOT}"))
}
