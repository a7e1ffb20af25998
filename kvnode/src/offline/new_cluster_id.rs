//! `kvnode new-cluster-id`: turns cloned data directories into a separate cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Parser;
use kvcore::ClusterId;
use kvcore::cluster::Registration;
use storage::{Database, SidecarFile, StoppedStore, StorageSettings};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::{Error, change_error, lock, print_line};
use crate::identity::admission::Starts;
use crate::transport::FORGOTTEN_DOMAIN;

/// Turn copied data directories into a separate cluster
///
/// Gives the directories a new cluster ID and makes them forget all addresses, so that they never
/// talk to the cluster that they were copied from. Run it on every copy before you start it. Then
/// start the nodes with --seeds that name each other.
#[derive(Debug, Parser)]
#[command(name = "kvnode new-cluster-id", bin_name = "kvnode new-cluster-id")]
pub(super) struct Args {
    /// Copied data directories, one for each node
    #[arg(value_name = "DATA_DIR", required = true)]
    directories: Vec<PathBuf>,
    /// The new ID; use the same one on every machine [default: a random UUID]
    #[arg(long, value_name = "UUID")]
    id: Option<Uuid>,
}

pub(super) fn run(args: &Args) -> Result<(), Error> {
    let random = || uuid::Builder::from_random_bytes(rand::random()).into_uuid();
    let id = ClusterId(args.id.unwrap_or_else(random).as_u128());
    if id.0 == 0 {
        return Err(Error::Usage("--id must not be the nil UUID".to_owned()));
    }

    let mut clusters = BTreeSet::new();
    let mut to_change = Vec::new();
    for directory in &args.directories {
        drop(lock(directory)?);
        let cluster = StoppedStore::open(directory).map_err(Error::Open)?.cluster;
        let no_cluster = || Error::Usage(format!("{} belongs to no cluster", directory.display()));
        let cluster = cluster.ok_or_else(no_cluster)?.id;

        if cluster == id {
            print_line(&format!("{} has this ID already, and is not changed", directory.display()));
        } else {
            clusters.insert(cluster);
            to_change.push(directory);
        }
    }

    if let [one, other, ..] = Vec::from_iter(clusters)[..] {
        return Err(Error::Usage(format!(
            "the directories belong to different clusters, {one} and {other}. If they are copies of one cluster, run the command on one directory at a time, with the same --id"
        )));
    }

    print_line(&format!("cluster      {id}"));
    for directory in to_change {
        change(directory, id)?;
        print_line(&format!("changed      {}", directory.display()));
    }
    print_line(&format!(
        "For the other nodes' directories, run `kvnode new-cluster-id --id {id} DATA_DIR`."
    ));
    Ok(())
}

fn change(configured: &Path, id: ClusterId) -> Result<(), Error> {
    let (database, boot, _) =
        Database::open(configured, StorageSettings::default()).map_err(Error::Open)?;
    let change_failed = change_error(configured);
    let directory = database.path();
    // Update the notes first, because a second run skips a directory that has the new ID. With its
    // record of starts cleared, a directory that still has the old ID is rejected by its old peers.
    let Starts { decisions, .. } = Starts::read(directory).map_err(&change_failed)?;
    SidecarFile::Starts
        .write(directory, &Starts { decisions, ..Starts::default() })
        .map_err(&change_failed)?;
    SidecarFile::Peers
        .remove(directory)
        .and_then(|()| SidecarFile::Fenced.remove(directory))
        .map_err(&change_failed)?;
    database.change_cluster(&boot, id, forget_addresses).map_err(change_error(configured))
}

fn forget_addresses(registration: &mut Registration) {
    for address in [&mut registration.peer_address, &mut registration.client_address] {
        *address = format!("{:016x}{FORGOTTEN_DOMAIN}:1", xxh3_64(address.as_bytes()));
    }
}
