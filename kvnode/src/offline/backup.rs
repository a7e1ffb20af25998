//! `kvnode backup`: writes an ordinary backup from the data directories of stopped nodes.
//!
//! Every partition is read twice. The first pass merges its logs and finds a readable replica, so
//! that missing partitions are known before anything is written. The second pass resolves the
//! partition's intents and writes its records.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use backup_format::{Item, Manifest, PartitionPoint};
use clap::Parser;
use kvapi::claim::is_marker;
use storage::{OpenError, StoppedStore, chain, with_original_paths};

use super::choose::{Choice, ChosenHistory};
use super::target::Target;
use super::write::Writer;
use super::{Error, intents, print_line, warn};
use crate::runtime::clock;

/// Write a backup from the data directories of stopped nodes
///
/// The directories are not changed, and may be of any version of ringkv. Each partition is taken
/// from its most advanced replica, and damage is filled from the other directories. Restore the
/// result with `kvctl restore`.
#[derive(Debug, Parser)]
#[command(name = "kvnode backup", bin_name = "kvnode backup")]
pub(super) struct Args {
    /// Data directories; pass all that you have
    #[arg(value_name = "DATA_DIR", required = true)]
    directories: Vec<PathBuf>,
    /// New or empty directory for the backup
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Encrypt the backup with the key in this file
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// If the directories have different histories, use the history of this one
    #[arg(long, value_name = "DATA_DIR")]
    history_of: Option<PathBuf>,
    /// Write the backup even if partitions are missing or damaged, or may lack their newest writes
    #[arg(long)]
    partial: bool,
}

pub(super) fn run(args: &Args) -> Result<(), Error> {
    let write_error = |error| Error::Write(args.to.clone(), error);
    let target = Target::check(&args.to, args.key_file.as_deref(), &args.directories)?;
    let (stores, left_out) = open(&args.directories)?;
    let history = ChosenHistory::choose(&stores, args.history_of.as_deref())?;
    let choices: Vec<_> = history
        .cluster
        .bits
        .partitions()
        .map(|it| (it, history.replica_of(it, left_out)))
        .collect();

    let mut manifest = Manifest::new(history.cluster.id.to_string(), clock::wall_ms());
    let is_intact = |choice: &Option<Choice<'_>>| choice.as_ref().is_some_and(Choice::is_complete);
    manifest.missing_partitions =
        choices.iter().filter(|(_, it)| !is_intact(it)).map(|(it, _)| it.get()).collect();
    let missing = list(&manifest.missing_partitions);
    let is_partial = !manifest.missing_partitions.is_empty();
    if choices.iter().all(|(_, choice)| choice.is_none()) {
        return Err(Error::NoData);
    }

    let has_gap = |choice: &Option<Choice<'_>>| choice.as_ref().is_some_and(|it| it.has_gap);
    let gaps: Vec<u32> =
        choices.iter().filter(|(_, it)| has_gap(it)).map(|(it, _)| it.get()).collect();
    if !gaps.is_empty() {
        warn(&format!("damage has left a gap that no directory fills in {}", list(&gaps)));
    }
    if is_partial && !args.partial {
        return Err(Error::Missing(missing));
    }

    let is_of_minority =
        |choice: &Option<Choice<'_>>| choice.as_ref().is_some_and(|it| it.is_of_minority);
    let minorities: Vec<u32> =
        choices.iter().filter(|(_, it)| is_of_minority(it)).map(|(it, _)| it.get()).collect();
    // The other replicas of a chosen history are usually those that the operator has given up.
    if !minorities.is_empty() && !args.partial && args.history_of.is_none() {
        return Err(Error::Minority(list(&minorities)));
    }

    let is_set_aside = |choice: &Option<Choice<'_>>| {
        choice.as_ref().is_some_and(|it| it.replay.record.is_set_aside)
    };
    let set_aside: Vec<u32> =
        choices.iter().filter(|(_, it)| is_set_aside(it)).map(|(it, _)| it.get()).collect();
    if !set_aside.is_empty() {
        warn(&format!(
            "the replicas of {} were set aside and lack the cluster's later writes; any other partitions have them",
            list(&set_aside)
        ));
    }

    let mut is_whole = choices.iter().all(|(_, it)| it.as_ref().is_some_and(Choice::is_current));
    let mut remaining: BTreeMap<_, _> =
        choices.into_iter().filter_map(|(partition, it)| Some((partition, it?))).collect();
    let needs_cut = remaining.values().any(|it| it.replay.state.transactions.needs_cut);

    let mut writer = Writer::create(target).map_err(write_error)?;
    if let Some(state) = history.newest_state() {
        writer.write_access(state, manifest.began_ms).map_err(write_error)?;
    }
    while let Some((partition, choice)) = remaining.pop_first() {
        let Choice { mut replay, may_be_old, is_readable, .. } = choice;
        // A transaction's home is its highest partition, so it is among those that remain.
        is_whole &= intents::resolve(&mut replay, &remaining);
        let emit = |item: Item| {
            if is_marker(item.key()) {
                warn("a restore or mirror was still filling this cluster, so keys may be missing");
                return Ok(());
            }
            writer.push(item)
        };
        if !is_readable {
            replay.salvage(emit).map_err(write_error)?;
        } else if let Err(damage) = replay.items(emit).map_err(write_error)? {
            return Err(write_error(io::Error::other(format!(
                "partition {partition} is damaged {damage}"
            ))));
        }
        // With a different key hash, a partition's keys do not form one range of ring positions.
        if history.cluster.has_current_hash {
            writer.write_sorted().map_err(write_error)?;
        }
        let version = replay.state.version.get();
        let clock_ms = replay.state.wall_ms();
        manifest.version = manifest.version.max(version);
        let index = replay.last.index.get();
        let node = replay.store.path.display().to_string();
        let partition = partition.get();
        manifest.partitions.push(PartitionPoint {
            partition,
            index,
            version,
            clock_ms,
            node,
            may_be_old,
            cursor: None,
            discards: replay.state.discards,
        });
    }
    manifest.may_split_transactions = needs_cut && !is_whole;
    let name = writer.finish(&mut manifest).map_err(write_error)?;

    warn_of_gaps(&manifest);
    print_line(&format!("backup       {name}\nrecords      {}", manifest.content.records));
    Ok(())
}

/// Warns about what the backup may lack.
fn warn_of_gaps(manifest: &Manifest) {
    let old = manifest.stale_partitions();
    if !old.is_empty() {
        let which = if old.len() == manifest.partitions.len() {
            "all partitions".to_owned()
        } else {
            list(&old)
        };
        warn(&format!(
            "the newest writes may be missing from {which}: no majority of intact replicas was found"
        ));
    }
    if !manifest.missing_partitions.is_empty() {
        warn(&format!("keys are missing from {}", list(&manifest.missing_partitions)));
    }
    if manifest.may_split_transactions {
        warn("the backup may split transactions, because partitions are missing, old or damaged");
    }
}

/// Opens the directories. A corrupt directory is skipped, because other directories may have its
/// partitions. Also returns the number of corrupt directories.
fn open(directories: &[PathBuf]) -> Result<(Vec<StoppedStore>, usize), Error> {
    let mut left_out = 0;
    let mut stores: Vec<StoppedStore> = Vec::new();
    for directory in directories {
        match StoppedStore::probe(directory) {
            (false, _) => return Err(Error::NotADataDirectory(directory.clone())),
            (true, false) => {
                warn(&format!(
                    "{} is left out, because it has no file db/MANIFEST-*",
                    directory.display()
                ));
                left_out += 1;
                continue;
            }
            (true, true) => {}
        }

        match StoppedStore::open(directory) {
            Ok(store) if store.cluster.is_none() => match store.losses.last() {
                Some(loss) => {
                    let path = directory.display();
                    warn(&format!("{path} is left out, because it names no cluster: {loss}"));
                    left_out += 1;
                }
                None => warn(&format!("{} belongs to no cluster", directory.display())),
            },
            Ok(store) => {
                for loss in &store.losses {
                    warn(&format!("{} may lack writes: {loss}", directory.display()));
                }
                stores.push(store);
            }
            Err(OpenError::Damaged { source, .. }) => {
                warn(&format!(
                    "{} is left out, because it is damaged: {}",
                    directory.display(),
                    with_original_paths(&chain(&source), directory)
                ));
                left_out += 1;
            }
            Err(error) => return Err(Error::Open(error)),
        }
    }

    Ok((stores, left_out))
}

fn list(numbers: &[u32]) -> String {
    let noun = if numbers.len() == 1 { "partition" } else { "partitions" };
    format!("{noun} {}", numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(", "))
}
