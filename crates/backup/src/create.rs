//! Creates a backup. It exists only once its manifest is written, after all of its chunks.
//!
//! A [`Pass`] reads every partition once, at the same cut if the backup has one. A pass that needs
//! a new cut is abandoned, and the [`Writer`] reuses its chunks in the next pass. Several
//! processes can share a backup as a [`job`].

mod cut;
pub(crate) mod job;
mod pass;
mod writer;

use std::fmt::Display;
use std::sync::Arc;

use backup_format::Manifest;
use backup_format::layout::{manifest_path, name_and_bytes};
use kvapi::claim::MIRROR_KEY;
use kvapi::moment::{now_ms, utc};
use kvapi::{Client, ErrorKind, GetOptions};
use serde::{Deserialize, Serialize};

use super::lock::{Lock, LockKind};
use super::restore::reject_unfinished_restore;
use super::source::{ReadError, Source};
use super::target::Target;
use crate::{Error, Observer, Part};

use cut::CutKeeper;
use job::Worker;
use pass::{Pass, UNAVAILABLE_HINT};
use writer::{Destination, Writer};

/// How often a backup starts over with a new cut. A rolling restart costs at most one cut for each
/// node.
const RESTARTS_MAX: u32 = 100;

/// What a process has backed up.
#[derive(Debug)]
pub enum Finished {
    Backup(Box<Created>),
    /// This process's part is stored. There is no backup until the remaining parts are.
    Part {
        /// The numbers of the remaining parts.
        remaining: Vec<usize>,
        /// Bytes written to the target.
        written: u64,
    },
}

/// A completed backup.
#[derive(Debug)]
pub struct Created {
    pub name: String,
    pub manifest: Manifest,
    /// Bytes that this process has written to the target, excluding the manifest.
    pub written: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct CreateOptions<'a> {
    /// Do not use an earlier backup as a base.
    pub is_full: bool,
    /// Skip partitions that have no readable replica.
    pub is_partial: bool,
    /// Stale reads and partial backups need [`Consistency::PerPartition`].
    pub consistency: Consistency,
    /// Set if other processes share the backup.
    pub job: Option<Job<'a>>,
    /// Number of partitions that are read at a time. By default it follows the nodes and the cores.
    pub concurrency: Option<usize>,
}

/// A process's role in a shared backup.
#[derive(Clone, Copy, Debug)]
pub struct Job<'a> {
    pub part: Part,
    /// Distinguishes the backup from other shared backups. Only letters, digits, `-` and `_`.
    pub name: Option<&'a str>,
}

/// What a backup guarantees across partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Consistency {
    /// Nothing: each partition is read at a point of its own.
    PerPartition,
    /// Each transaction is whole or absent. Takes a cut only if the cluster has run transactions.
    Atomic,
    /// The backup is the cluster's state at one instant.
    Instant,
}

/// Backs up a cluster.
///
/// `cancelled` is first polled once the target is locked. If it completes, the cut and the lock are
/// released, and its output is returned as the error.
pub async fn create<E: From<Error>>(
    source: Source,
    target: &Target,
    options: CreateOptions<'_>,
    observer: &Arc<dyn Observer>,
    cancelled: impl Future<Output = E>,
) -> Result<Finished, E> {
    assert!(
        options.consistency == Consistency::PerPartition
            || !(options.is_partial || source.options.stale),
        "a cut needs the leader of every partition"
    );
    let source = source.pin().await?;
    let partitions = source.partitions().await?.len();
    match reject_incomplete(&source.client).await {
        // The marker keys are unavailable, but a stale backup should save the surviving data
        // anyway.
        Err(error) if source.options.stale && error.kind == ErrorKind::Unavailable => {}
        Err(error) if error.kind == ErrorKind::Unavailable => {
            return Err(error.with_hint(UNAVAILABLE_HINT).into());
        }
        Err(error) if error.kind == ErrorKind::Denied => {
            return Err(error.with_hint("a backup needs a token that can read all keys").into());
        }
        checked => checked?,
    }
    let lock = Lock::acquire(target, LockKind::Create, observer).await?;
    let mut cuts = CutKeeper::new(&source, options.consistency, observer);
    let destination = Destination::new(target, options.is_full, observer);
    let part = options.job.map_or(Part::WHOLE, |job| job.part);
    let concurrency = options.concurrency.unwrap_or_else(|| part.concurrency(source.nodes()));
    let pass = Pass { source, partitions, part, is_partial: options.is_partial, concurrency };
    let work = Box::pin(async {
        if let Some(Job { name, .. }) = options.job {
            let (consistency, destination) = (options.consistency, &destination);
            return Worker { pass, name, consistency, destination, lock: &lock }
                .run(&mut cuts)
                .await;
        }
        let manifest = copy(pass, &mut cuts, &destination).await?;
        let name = publish(target, &lock, &manifest).await?;
        Ok(Finished::Backup(Box::new(Created { name, manifest, written: destination.written() })))
    });
    let finished = tokio::select! {
        biased;
        error = cancelled => Err(error),
        finished = work => finished.map_err(E::from),
    };
    if options.job.is_some() && !matches!(finished, Ok(Finished::Backup(_))) {
        // The other workers still need the cut.
        cuts.adopt(None);
    }
    let ((), unlocked) = tokio::join!(cuts.release(), lock.release());
    if let (Err(error), Ok(_)) = (unlocked, &finished) {
        observer.note(&error.message);
    }
    finished
}

/// Runs passes until one has written all partitions, and returns its manifest.
async fn copy(
    mut pass: Pass,
    cuts: &mut CutKeeper,
    destination: &Arc<Destination>,
) -> Result<Manifest, Error> {
    let (mut restarts, mut abandoned) = (0, Vec::new());
    loop {
        // The time precedes the cut, which has every write that was acknowledged by then.
        let mut manifest = Manifest::new(String::new(), now_ms());
        let (read_at, kind) = cuts.take().await?;
        (manifest.cut, pass.source) = (kind, pass.source.at(read_at));
        let writer = Writer::new(destination, abandoned, pass.concurrency);
        match pass.run(&mut manifest, &writer).await {
            Ok(()) => return Ok(manifest),
            Err(ReadError::Partition(error) | ReadError::Any(error)) => return Err(error),
            Err(ReadError::NoCut(reason)) => {
                note_restart(&reason, &mut restarts, destination.observer.as_ref())?;
                abandoned = writer.abandon().await?;
            }
        }
    }
}

/// Counts and reports a restart. Fails after too many.
fn note_restart(
    reason: &dyn Display,
    restarts: &mut u32,
    observer: &dyn Observer,
) -> Result<(), Error> {
    if *restarts == RESTARTS_MAX {
        let message = format!("{reason}, and the backup has started over {restarts} times");
        return Err(Error::new(ErrorKind::Unavailable, message).with_hint(
            "a node drops its cuts when it restarts or runs low on disk space: check `kvctl \
             status` and the nodes' logs",
        ));
    }
    observer.note(&format!("{reason}; starting over, and reusing the chunks already written"));
    *restarts += 1;
    Ok(())
}

/// Rejects a cluster that a restore or mirror is still filling, because its backup would look
/// complete.
async fn reject_incomplete(client: &Client) -> Result<(), Error> {
    reject_unfinished_restore(client).await?;
    match client.get(MIRROR_KEY.as_bytes(), GetOptions::default()).await?.into_value() {
        None => Ok(()),
        Some(_) => Err(Error::conflict("this cluster is a mirror that has not been cut over")
            .with_hint(format!(
                "back up the source cluster instead; if the source is lost, run `kvctl del \
                     {MIRROR_KEY}` first"
            ))),
    }
}

/// Writes the manifest, which commits the backup. All chunks must already be durable.
async fn publish(target: &Target, lock: &Lock, manifest: &Manifest) -> Result<String, Error> {
    if manifest.partitions.is_empty() {
        let error = Error::new(ErrorKind::Unavailable, "no partition can be read");
        return Err(error.with_hint("kvctl status"));
    }
    let (name, bytes) = name_and_bytes(manifest, &utc(manifest.began_ms));
    let path = manifest_path(&name);
    target.write(&path, bytes.into()).await?;
    // A prune lists the locks before the manifests. If the lock still exists after the manifest was
    // written, any prune sees at least one of the two.
    if lock.is_valid().await? {
        return Ok(name);
    }
    target.delete(&path).await?;
    let message = "the backup stalled for more than 15 minutes, so `kvctl backup prune` may have \
        deleted its chunks";
    Err(Error::conflict(message).with_hint("run the command again"))
}
