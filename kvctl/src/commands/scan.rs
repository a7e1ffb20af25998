//! `kvctl scan`: lists keys.

use std::ffi::OsString;
use std::io::{self, BufWriter, Write as _};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use kvapi::scan::ScanOrder;
use kvapi::{ListedKey, Scan, paths};
use placement::key_tag;
use serde::Serialize;

use crate::exit::Failure;
use crate::globals::Globals;
use crate::input::whole;
use crate::listing::Listing;
use crate::output::{Format, printable};

/// Arguments of `scan`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// List only keys with this prefix.
    #[arg(default_value = "")]
    prefix: OsString,
    /// Also print each value, separated from its key by a tab.
    #[arg(long)]
    values: bool,
    /// List only keys above this key, in either direction.
    #[arg(long, value_name = "KEY")]
    after: Option<OsString>,
    /// List only keys below this key, in either direction.
    #[arg(long, value_name = "KEY")]
    before: Option<OsString>,
    /// List keys in descending order.
    #[arg(long)]
    reverse: bool,
    /// Stop after this many keys.
    #[arg(long, value_name = "NUMBER", value_parser = whole::<u64>)]
    limit: Option<u64>,
    /// List keys partition by partition, which is faster than key order.
    #[arg(long)]
    unordered: bool,
    /// Skip and report unavailable partitions.
    #[arg(long)]
    partial: bool,
    /// Read even if the cluster is being filled or is retired; needs an admin token.
    #[arg(long)]
    bypass_closure: bool,
}

/// JSON output for one key. Bytes are always given as base64url, and also as text if they are
/// UTF-8.
#[derive(Debug, Serialize)]
struct Document<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    key_b64: String,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let (flag, start) =
        if args.reverse { ("--before", &args.before) } else { ("--after", &args.after) };
    if args.unordered && start.is_some() && key_tag(args.prefix.as_bytes()).is_none() {
        // The node would treat the key as a position in partition order, and list keys both above
        // and below it.
        let message =
            format!("an unordered scan cannot start at a key: omit {flag} or --unordered");
        return Err(Failure::usage(message));
    }

    let mut scan = Scan::prefix(args.prefix.into_vec())
        .keys_only(!args.values)
        .reverse(args.reverse)
        .order(if args.unordered { ScanOrder::Partition } else { ScanOrder::Key })
        .limit(args.limit.unwrap_or(u64::MAX));
    if let Some(key) = args.after {
        scan = scan.after(key.into_vec());
    }
    if let Some(key) = args.before {
        scan = scan.before(key.into_vec());
    }

    let mut keys = Listing::begin(globals.reader(args.bypass_closure), scan, args.partial).await;
    let mut stdout = BufWriter::new(io::stdout().lock());
    while let Some(found) = keys.next().await? {
        let line = match globals.output {
            Format::Table => line(&found),
            Format::Json => serde_json::to_string(&document(&found)).expect("it has only text"),
        };
        writeln!(stdout, "{line}").map_err(|error| Failure::of_stdout(&error))?;
    }
    stdout.flush().map_err(|error| Failure::of_stdout(&error))?;

    keys.warn_of_missing();
    Ok(())
}

fn line(found: &ListedKey) -> String {
    match &found.value {
        Some(value) => format!("{}\t{}", printable(&found.key), printable(value)),
        None => printable(&found.key),
    }
}

fn document(found: &ListedKey) -> Document<'_> {
    let text = |bytes| std::str::from_utf8(bytes).ok();
    Document {
        key: text(&found.key),
        key_b64: paths::encode_key64(&found.key),
        version: found.version,
        content_type: found.content_type.as_deref(),
        expires_at_ms: found.expires_at_ms,
        value: found.value.as_deref().and_then(text),
        value_b64: found.value.as_deref().map(paths::encode_key64),
    }
}
