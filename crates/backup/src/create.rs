//! Creates a backup. It exists only once its manifest is written, after all of its chunks.
//!
//! A [`Pass`] reads every partition once, at the same cut if the backup has one. A pass that needs
//! a new cut is abandoned, and the [`Writer`] reuses its chunks in the next pass.

mod cut;
mod pass;
mod writer;

use std::sync::Arc;

use backup_format::Manifest;
use backup_format::layout::{manifest_path, name_and_bytes};
use kvapi::claim::MIRROR_KEY;
use kvapi::moment::{now_ms, utc};
use kvapi::{Client, ErrorKind, GetOptions};
use placement::PartitionId;

use super::lock::{Lock, LockKind};
use super::restore::reject_unfinished_restore;
use super::source::{ReadError, Source};
use super::target::Target;
use crate::{Error, Observer};

use cut::CutKeeper;
use pass::{Pass, UNAVAILABLE_HINT};
use writer::Writer;

/// How often a backup starts over with a new cut. A rolling restart costs at most one cut for each
/// node.
const RESTARTS_MAX: u32 = 100;

/// A completed backup.
#[derive(Debug)]
pub struct Created {
    pub name: String,
    pub manifest: Manifest,
    /// Bytes written to the target, excluding the manifest.
    pub written: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// Do not use an earlier backup as a base.
    pub is_full: bool,
    /// Skip partitions that have no readable replica.
    pub is_partial: bool,
    /// Stale reads and partial backups need [`Consistency::PerPartition`].
    pub consistency: Consistency,
}

/// What a backup guarantees across partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    options: CreateOptions,
    observer: &Arc<dyn Observer>,
    cancelled: impl Future<Output = E>,
) -> Result<Created, E> {
    assert!(
        options.consistency == Consistency::PerPartition
            || !(options.is_partial || source.options.stale),
        "a cut needs the leader of every partition"
    );
    let source = source.pin().await?;
    let partitions = source.partitions().await?;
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
    let work = Box::pin(async {
        let mut writer = Writer::new(target, options.is_full, observer);
        let manifest =
            copy(&source, (&partitions, options.is_partial), &mut cuts, &mut writer, observer);
        let manifest = manifest.await?;
        let name = publish(target, &lock, &manifest).await?;
        Ok::<_, Error>(Created { name, manifest, written: writer.written() })
    });
    let created = tokio::select! {
        biased;
        error = cancelled => Err(error),
        created = work => created.map_err(E::from),
    };
    let ((), unlocked) = tokio::join!(cuts.release(), lock.release());
    if let (Err(error), Ok(_)) = (unlocked, &created) {
        observer.note(&error.message);
    }
    created
}

/// Runs passes until one has written all partitions, and returns its manifest.
async fn copy(
    source: &Source,
    (partitions, is_partial): (&[PartitionId], bool),
    cuts: &mut CutKeeper,
    writer: &mut Writer,
    observer: &Arc<dyn Observer>,
) -> Result<Manifest, Error> {
    let mut restarts = 0;
    loop {
        // The time precedes the cut, which has every write that was acknowledged by then.
        let mut manifest = Manifest::new(String::new(), now_ms());
        let (read_at, kind) = cuts.take().await?;
        manifest.cut = kind;
        let pass = Pass { source: source.at(read_at), partitions, is_partial };
        match pass.run(&mut manifest, writer, observer.as_ref()).await {
            Ok(()) => return Ok(manifest),
            Err(ReadError::Partition(error) | ReadError::Any(error)) => return Err(error),
            Err(ReadError::NoCut(reason)) if restarts == RESTARTS_MAX => {
                let message = format!("{reason}, and the backup has started over {restarts} times");
                return Err(Error::new(ErrorKind::Unavailable, message).with_hint(
                    "a node drops its cuts when it restarts or runs low on disk space: check \
                     `kvctl status` and the nodes' logs",
                ));
            }
            Err(ReadError::NoCut(reason)) => {
                observer.note(&format!(
                    "{reason}; starting over with a new cut, and reusing the chunks already written"
                ));
                writer.start_over(manifest).await?;
                restarts += 1;
            }
        }
    }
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
