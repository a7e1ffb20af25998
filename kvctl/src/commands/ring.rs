//! `kvctl ring`: shows the published ring, locates keys, and checks that all nodes use the same
//! ring.

mod diff;
mod history;

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::Arc;

use comfy_table::Cell;
use futures_util::future::join_all;
use kvapi::{Client, ClientError, ClientOptions, Endpoint, LocateAnswer, RingDocument};
use placement::{OwnerRole, Ring};
use serde::Serialize;
use serde_json::json;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::key_of;
use crate::output::{self, Format};

/// Arguments of `ring`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the current ring.
    Show {
        /// Also list the owners of each partition.
        #[arg(long = "owners")]
        partitions: bool,
    },
    /// Show the partition and owners of a key; keys with the same {tag} share a partition.
    Locate {
        /// The key.
        key: OsString,
        /// Decode KEY as unpadded base64url.
        #[arg(long)]
        key_base64: bool,
    },
    /// List the published rings and the plans that produced them.
    History,
    /// Compare two rings of this cluster, or two hypothetical rings.
    Diff(diff::Args),
    /// Check that all nodes use the same ring.
    Verify,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match args.command {
        Command::Show { partitions } => show(globals, partitions).await,
        Command::Locate { key, key_base64 } => {
            let key = key_of(key, key_base64)?;
            let response = globals.client().locate(&key).await?;
            match globals.output {
                Format::Json => output::json(&response),
                Format::Table => print_location(globals, &response),
            }
        }
        Command::History => history::run(globals).await,
        Command::Diff(args) => diff::run(globals, args).await,
        Command::Verify => verify(globals).await,
    }
}

async fn show(globals: &Globals, with_partitions: bool) -> Result<(), Failure> {
    let document = globals.client().ring().await?;
    if globals.output == Format::Json {
        return output::json(&document);
    }

    let snapshot = Arc::new(document.snapshot);
    let ring = Ring::new(Arc::clone(&snapshot));
    output::text(&format!(
        "epoch        {}\nchecksum     {}\npartitions   {} x {} replicas\n\n",
        snapshot.epoch(),
        snapshot.checksum(),
        snapshot.partition_bits().count(),
        snapshot.replication_factor(),
    ))?;

    let mut tokens: HashMap<_, usize> = HashMap::new();
    for token in snapshot.tokens() {
        *tokens.entry(token.node).or_default() += 1;
    }

    let columns = ["node", "zone", "state", "weight", "tokens", "replicas", "primaries", "client"];
    let mut nodes: Vec<_> = ring.nodes().iter().collect();
    nodes.sort_by(|left, right| (&left.zone, &left.name).cmp(&(&right.zone, &right.name)));
    let rows = nodes.into_iter().map(|node| {
        let owned: Vec<OwnerRole> = ring.partitions_of(node.id).map(|(_, role)| role).collect();
        let primaries = owned.iter().filter(|role| **role == OwnerRole::Primary).count();
        let address = document.directory.by_id(node.id).map(|node| node.client_address.as_str());
        vec![
            Cell::new(node.name.as_str()),
            Cell::new(node.zone.as_str()),
            Cell::new(node.state),
            Cell::new(node.weight),
            Cell::new(tokens.get(&node.id).copied().unwrap_or_default()),
            Cell::new(owned.len()),
            Cell::new(primaries),
            Cell::new(address.unwrap_or("-")),
        ]
    });
    output::text(&globals.table(&columns, rows.collect()))?;

    if with_partitions { print_partitions(&ring) } else { Ok(()) }
}

fn print_partitions(ring: &Ring) -> Result<(), Failure> {
    let rows = ring.partition_bits().partitions().map(|partition| {
        let owners = ring.owners(partition).iter().map(|owner| ring.node(*owner).name.as_str());
        vec![Cell::new(partition), Cell::new(owners.collect::<Vec<_>>().join(" "))]
    });
    let table = output::sentence_table(&["partition", "owners"], rows.collect());
    output::text(&format!("\n{table}"))
}

fn print_location(globals: &Globals, response: &LocateAnswer) -> Result<(), Failure> {
    let leader = response.leader.as_ref();
    let leader = leader.map_or("unknown".to_owned(), |leader| {
        format!("{} at {}", leader.name, leader.client_address)
    });
    output::text(&format!(
        "key hash     {:016x}\npartition    {}\nepoch        {}\nleader       {leader}\n\n",
        response.key_hash, response.partition, response.epoch,
    ))?;
    let rows = response.owners.iter().map(|owner| {
        vec![
            Cell::new(owner.name.as_str()),
            Cell::new(owner.zone.as_str()),
            Cell::new(owner.role),
            Cell::new(&owner.client_address),
        ]
    });
    output::text(&globals.table(&["owner", "zone", "role", "client"], rows.collect()))
}

/// The ring that one node reports, or the error from querying it.
#[derive(Debug, Serialize)]
struct NodeRing {
    address: String,
    epoch: Option<u64>,
    checksum: Option<String>,
    error: Option<String>,
}

async fn verify(globals: &Globals) -> Result<(), Failure> {
    let document = globals.client().ring().await?;
    let mut addresses: Vec<String> =
        globals.endpoints.iter().map(|endpoint| endpoint.authority().to_string()).collect();
    addresses.extend(document.directory.nodes.into_iter().map(|node| node.client_address));
    addresses.sort();
    addresses.dedup();

    let reported = join_all(addresses.into_iter().map(|address| ring_of(globals, address))).await;
    let newest = reported.iter().filter_map(|reported| reported.epoch).max().unwrap_or_default();
    let agrees = |reported: &NodeRing| {
        reported.epoch == Some(newest)
            && reported.checksum == Some(document.snapshot.checksum().to_string())
    };
    let is_agreed = reported.iter().all(agrees);

    match globals.output {
        Format::Json => output::json(&json!({ "agreed": is_agreed, "nodes": reported }))?,
        Format::Table => {
            let rows = reported.iter().map(|reported| {
                let verdict = match (&reported.error, agrees(reported)) {
                    (Some(_), _) => output::alarming("unknown"),
                    (None, true) => Cell::new("ok"),
                    (None, false) => output::alarming("differs"),
                };
                let epoch = reported.epoch.map_or("-".to_owned(), |epoch| epoch.to_string());
                let checksum = reported.checksum.as_deref().unwrap_or("-");
                vec![Cell::new(&reported.address), verdict, Cell::new(epoch), Cell::new(checksum)]
            });
            let columns = ["client", "result", "epoch", "checksum"];
            output::text(&globals.table(&columns, rows.collect()))?;
            for NodeRing { address, error, .. } in &reported {
                if let Some(error) = error {
                    output::note(&format!("{address}: {error}"));
                }
            }
        }
    }

    if is_agreed {
        return Ok(());
    }
    Err(Failure::new(Exit::CheckFailed, "not all nodes use the same ring")
        .with_hint("kvctl status"))
}

async fn ring_of(globals: &Globals, address: String) -> NodeRing {
    let fetched = fetch(globals, &address).await;
    let snapshot = fetched.as_ref().ok().map(|document| &document.snapshot);
    NodeRing {
        epoch: snapshot.map(|snapshot| snapshot.epoch().get()),
        checksum: snapshot.map(|snapshot| snapshot.checksum().to_string()),
        error: fetched.as_ref().err().cloned(),
        address,
    }
}

async fn fetch(globals: &Globals, address: &str) -> Result<RingDocument, String> {
    let endpoint: Endpoint = address.parse().map_err(|error| format!("{error}"))?;
    let deadline = globals.timeout.min(std::time::Duration::from_secs(2));
    let options = ClientOptions { backoff_min: deadline * 2, ..globals.options_within(deadline) };
    let client = Client::new(&[endpoint], options);
    client.ring().await.map_err(|error| match error {
        // Strip the address, which the caller prints anyway.
        ClientError::Unreachable { last, .. } => {
            last.strip_prefix(&format!("{address}: ")).unwrap_or(&last).to_owned()
        }
        error => error.to_string(),
    })
}
