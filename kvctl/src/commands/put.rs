//! `kvctl put`: writes a key and prints its new version.

use std::ffi::OsString;
use std::path::PathBuf;

use kvapi::{Precondition, PutOptions, Ttl};
use serde_json::json;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{key_of, parse_if_version, parse_ttl, value_of};
use crate::output::{self, Format};

/// Arguments of `put`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key.
    key: OsString,
    /// The value, or - to read it from standard input.
    #[arg(conflicts_with = "file")]
    value: Option<OsString>,
    /// Read the value from a file.
    #[arg(long, value_name = "PATH")]
    file: Option<PathBuf>,
    /// Decode KEY as unpadded base64url.
    #[arg(long)]
    key_base64: bool,
    /// Write only if the key has this version; * matches any existing version.
    #[arg(long, value_name = "VERSION", value_parser = parse_if_version)]
    if_version: Option<Precondition>,
    /// Write only if the key does not exist.
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Time to live, such as 30s, or `keep` to retain the current expiry [default: no expiry].
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Ttl>,
    /// Content type to store with the value [default: application/octet-stream].
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let key = key_of(args.key, args.key_base64)?;
    let value = value_of(args.value.as_deref(), args.file.as_deref())?;
    let precondition = match args.if_absent {
        true => Precondition::Absent,
        false => args.if_version.unwrap_or_default(),
    };

    // Use an idempotency key, so that retries are safe and the operator gets a definite outcome.
    let options =
        PutOptions { precondition, content_type: args.content_type, ttl: args.ttl, once: true };
    let response = globals.client().put(&key, value, &options).await.map_err(explain)?;

    let version = response.version.unwrap_or_default();
    match globals.output {
        Format::Table => output::text(&format!("{version}\n")),
        Format::Json => output::json(&json!({
            "version": version,
            "partition": response.meta.partition.map(placement::PartitionId::get),
            "served_by": response.meta.served_by,
        })),
    }
}

/// Converts a client error, adding the key's current version as a hint if a precondition failed.
pub fn explain(error: kvapi::ClientError) -> Failure {
    let current = error.problem().and_then(|problem| problem.etag.clone());
    let failure = Failure::from(error);
    let version_hint =
        current.map(|etag| format!("the key has version {}", etag.trim_matches('"')));
    match (failure.exit, version_hint) {
        (Exit::Conflict, Some(version_hint))
            if failure.hint.is_none() && !failure.message.contains(&version_hint) =>
        {
            failure.with_hint(version_hint)
        }
        _ => failure,
    }
}
