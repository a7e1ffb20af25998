//! `kvctl debug bundle`: collects a cluster's state for a bug report.
//!
//! The bundle has only the responses listed here. Routes that name keys or prefixes are left out: hot keys, rate limits
//! and tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kvapi::events::{ClusterEvents, EVENTS_PATH};
use kvapi::{Client, NodeInfo, admin, plans};
use serde::Serialize;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::commands::{check, events};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::output::{self, Format};

const ROUTES: [(&str, &str); 9] = [
    ("usage.json", admin::USAGE_PATH),
    ("events.json", EVENTS_PATH),
    ("ring.json", "/v1/ring"),
    ("ring-history.json", admin::RING_HISTORY_PATH),
    ("plans.json", plans::MIGRATIONS_PATH),
    ("staged.json", plans::PLAN_PATH),
    ("settings.json", plans::SETTINGS_PATH),
    ("scrub.json", kvapi::scrub::SCRUB_PATH),
    ("warnings.json", kvapi::warnings::WARNINGS_PATH),
];
const CONCURRENT_NODES: usize = 64;

/// Arguments of `debug`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Save the status, checks, events, ring, plans, settings and metrics, without keys, values or secrets.
    Bundle {
        /// The archive to create, such as ringkv-debug.tar.gz.
        file: PathBuf,
    },
}

#[derive(Default)]
struct Bundle {
    files: BTreeMap<String, Vec<u8>>,
    failures: Vec<(String, Failure)>,
}

pub async fn run(
    globals: &Globals,
    Args { command: Command::Bundle { file } }: Args,
) -> Result<(), Failure> {
    let unwritable =
        |error: io::Error| Failure::usage(format!("cannot write {}: {error}", file.display()));
    if file.symlink_metadata().is_ok() {
        return Err(Failure::new(Exit::Conflict, format!("{} already exists", file.display())));
    }
    let directory = file.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new("."));
    tempfile::tempfile_in(directory).map_err(unwritable)?;

    let Bundle { mut files, mut failures } = Box::pin(collect(&globals.client())).await;
    if !files.keys().any(|it| it.starts_with("nodes/")) && !failures.is_empty() {
        return Err(failures.swap_remove(0).1);
    }
    let missing: Vec<String> =
        failures.iter().map(|(what, failure)| format!("{what}: {}", failure.message)).collect();
    let now_ms = kvapi::moment::now_ms();
    files.insert("bundle.json".to_owned(), pretty(&json!({"kvctl": env!("CARGO_PKG_VERSION"), "time": output::utc(now_ms), "missing": missing})));
    let mut archive = NamedTempFile::new_in(directory).map_err(unwritable)?;
    write_archive(&mut archive, &files, now_ms).map_err(unwritable)?;
    archive.persist_noclobber(&file).map_err(|it| unwritable(it.error))?;

    for same in failures.chunk_by(|left, right| left.1.message == right.1.message) {
        let names: Vec<&str> = same.iter().map(|(what, _)| what.as_str()).collect();
        output::note(&format!(
            "warning: not included: {}: {}",
            names.join(", "),
            same[0].1.message
        ));
    }
    match globals.output {
        Format::Json => {
            output::json(&json!({"files": files.keys().collect::<Vec<_>>(), "missing": missing}))
        }
        Format::Table => output::text(&format!(
            "saved {} files in {} (tar with gzip)\n",
            files.len(),
            file.display()
        )),
    }
}

async fn collect(client: &Client) -> Bundle {
    let responses = join_all(ROUTES.map(|(_, path)| client.ask::<serde_json::Value>(path)));
    let (status, checks, responses) =
        tokio::join!(client.status(), check::check_all(client), responses);
    // Advertised addresses may be unreachable from here, and an empty node is in no directory.
    let mut addresses: BTreeSet<String> =
        client.endpoints().iter().map(|it| it.authority().to_string()).collect();
    addresses.extend(status.iter().flat_map(|it| &it.nodes).map(|it| it.client_address.clone()));

    let mut bundle = Bundle::default();
    bundle.add("status.json", status.map(|it| pretty(&it)).map_err(Failure::from));
    bundle.add("checks.json", checks.map(|(lines, _)| pretty(&lines)));
    for ((name, _), response) in ROUTES.iter().zip(responses) {
        bundle.add(name, response.map(|it| pretty(&it)).map_err(Failure::from));
    }
    if let Some(journal) = bundle
        .files
        .get("events.json")
        .and_then(|it| serde_json::from_slice::<ClusterEvents>(it).ok())
    {
        bundle.add(
            "events.txt",
            Ok(journal.events.iter().map(events::line).collect::<String>().into()),
        );
    }
    let node_path = format!("{}?replicas=true", admin::NODE_PATH);
    let queries = addresses.iter().map(async |it| {
        (it, tokio::join!(get(client, it, &node_path), get(client, it, "/metrics")))
    });
    let mut nodes = stream::iter(queries).buffer_unordered(CONCURRENT_NODES);
    while let Some((address, (node, metrics))) = nodes.next().await {
        let parse = |body: Vec<u8>| {
            serde_json::from_slice::<NodeInfo>(&body)
                .map_err(|it| Failure::new(Exit::CheckFailed, it.to_string()))
        };
        match node.and_then(parse) {
            Ok(node) => {
                bundle.add(&format!("nodes/{}.json", node.name), Ok(pretty(&node)));
                bundle.add(&format!("nodes/{}.metrics", node.name), metrics);
            }
            Err(failure) => bundle.failures.push((format!("the node at {address}"), failure)),
        }
    }
    bundle
}

impl Bundle {
    fn add(&mut self, name: &str, contents: Result<Vec<u8>, Failure>) {
        match contents {
            Ok(contents) => drop(self.files.insert(name.to_owned(), contents)),
            Err(failure) => self.failures.push((name.to_owned(), failure)),
        }
    }
}

async fn get(client: &Client, address: &str, path: &str) -> Result<Vec<u8>, Failure> {
    let response = client
        .probe(address, path)
        .await
        .map_err(|reason| Failure::new(Exit::Unreachable, reason))?;
    if response.status().is_success() {
        return Ok(response.into_body().into());
    }
    let problem = serde_json::from_slice::<kvapi::Problem>(response.body());
    Err(Failure::new(
        Exit::CheckFailed,
        problem.map_or_else(|_| response.status().to_string(), |it| it.detail),
    ))
}

fn pretty(document: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec_pretty(document).expect("responses have only strings as keys")
}

fn write_archive(
    output: impl Write,
    files: &BTreeMap<String, Vec<u8>>,
    now_ms: u64,
) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(output, Compression::default()));
    for (name, contents) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(contents.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now_ms / 1000);
        archive.append_data(&mut header, format!("ringkv-debug/{name}"), &contents[..])?;
    }
    archive.into_inner()?.finish()?.flush()
}
