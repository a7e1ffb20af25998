//! Creates a backup. It exists only once its manifest is written, after all of its chunks.
//!
//! A [`Pass`] reads every partition once, at the same cut if the backup has one. A pass that needs
//! a new cut is abandoned, and the [`Writer`] reuses its chunks in the next pass. Several
//! processes can share a backup as a [`job`].

mod base;
pub(crate) mod cut;
mod destination;
pub(crate) mod job;
mod pass;
mod restarts;
mod writer;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use backup_format::Manifest;
use backup_format::layout::FileSizes;
use kvapi::claim::MIRROR_KEY;
use kvapi::last_backup::{BackupReport, LAST_BACKUP_PATH};
use kvapi::{Client, ErrorKind, GetOptions};
use serde::{Deserialize, Serialize};

use super::access::Saver;
use super::health::State;
use super::lock::{Lock, LockKind};
use super::restore::reject_unfinished_restore;
use super::source::{ReadError, Source};
use super::target::Target;
use super::tasks::unless_cancelled;
use crate::{Error, Observer, Part};

use cut::CutKeeper;
use destination::Destination;
use job::Worker;
use pass::{Pass, UNAVAILABLE_HINT};
use restarts::Restarts;
use writer::Writer;

/// What a process has backed up.
#[derive(Debug)]
pub enum Finished {
    Backup(Created),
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
    pub manifest: Arc<Manifest>,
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
    /// How long to wait for a prune.
    pub lock_timeout: Duration,
    pub sizes: FileSizes,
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
    /// Like `Instant`, but like `Atomic` if an instant cut is not allowed, or fails.
    PreferInstant,
    /// The backup is the cluster's state at one instant.
    Instant,
}

impl Consistency {
    /// Returns the consistency that holds in any case.
    pub(crate) fn guaranteed(self) -> Self {
        if self == Self::PreferInstant { Self::Atomic } else { self }
    }
}

/// Backs up a cluster.
///
/// `cancelled` is first polled before the target is locked. If it completes, the cut and the lock are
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

    let lock = Arc::new(Lock::new(target, LockKind::Create, observer));
    let client = source.client.clone();
    let mut cuts = CutKeeper::new(&source, options.consistency, observer);
    let CreateOptions { is_full, is_partial, consistency, job, lock_timeout, sizes, .. } = options;
    let part = job.map_or(Part::WHOLE, |job| job.part);
    let concurrency = options.concurrency.unwrap_or_else(|| part.concurrency(source.nodes()));
    let mut access = Saver::default();

    let work = Box::pin(async {
        if let Some(directory) = target.as_directory() {
            directory.fill_reserve().await;
        }

        let destination = &Arc::new(Destination {
            target: target.clone(),
            target_clock: lock.acquire(lock_timeout).await?,
            lock: Arc::clone(&lock),
            lock_timeout,
            observer: Arc::clone(observer),
            is_full,
            sizes,
            written: AtomicU64::new(0),
        });
        // A stale backup saves whatever it can.
        access.save_changes((&client, target), !source.options.stale, observer.as_ref()).await?;
        let pass = Pass {
            source,
            clock: client.clock().await?,
            partitions,
            part,
            is_partial,
            concurrency,
        };

        match job {
            Some(Job { name, .. }) => {
                let consistency = consistency.guaranteed();
                Worker { pass, name, consistency, destination }.run(&mut cuts).await
            }
            None => destination
                .publish(copy(pass, &mut cuts, destination).await?)
                .await
                .map(Finished::Backup),
        }
    });
    let finished = unless_cancelled(cancelled, work).await;

    if job.is_some() && !matches!(finished, Ok(Finished::Backup(_))) {
        // The other workers still need the cut.
        cuts.adopt(None);
    }
    tokio::join!(cuts.release(), lock.release());

    if let Ok(Finished::Backup(created)) = &finished {
        access.save_changes((&client, target), false, observer.as_ref()).await?;
        report(&client, &created.manifest, observer.as_ref()).await;
    }
    finished
}

/// Runs passes until one has written all partitions, and returns its manifest.
async fn copy(
    mut pass: Pass,
    cuts: &mut CutKeeper,
    destination: &Arc<Destination>,
) -> Result<Manifest, Error> {
    let mut restarts = Restarts::new(pass.source.nodes(), destination.observer.as_ref());
    let mut abandoned = Vec::new();
    loop {
        // The time precedes the cut, which has every write that was acknowledged by then.
        let mut manifest = Manifest::new(String::new(), pass.clock.now_ms());
        let (read_at, kind) = cuts.take().await?;
        manifest.cut = kind;
        manifest.has_cluster_time = true;
        pass.source = pass.source.at(read_at);
        let writer = Writer::new(destination, abandoned, pass.concurrency);
        match pass.run(&mut manifest, &writer).await {
            Ok(()) => return Ok(manifest),
            Err(ReadError::Partition(error) | ReadError::Any(error)) => return Err(error),
            Err(ReadError::NoCut(reason)) => {
                cuts.release().await;
                restarts.record_lost_cut(reason).await?;
                abandoned = writer.abandon(manifest).await?;
            }
        }
    }
}

/// Reports a complete backup to the cluster.
async fn report(client: &Client, manifest: &Manifest, observer: &dyn Observer) {
    if State::if_intact(manifest) == State::Complete
        && let Err(error) = client
            .order::<BackupReport>(LAST_BACKUP_PATH, &BackupReport::new(manifest.began_ms))
            .await
        && matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::OutcomeUnknown)
    {
        observer.note(&format!(
            "warning: the backup is complete, but `kvctl status` may not show it: {error}"
        ));
    }
}

/// Rejects a cluster that a restore or mirror is still filling, because its backup would look
/// complete.
pub(crate) async fn reject_incomplete(client: &Client) -> Result<(), Error> {
    reject_unfinished_restore(client).await?;
    match client.get(MIRROR_KEY.as_bytes(), GetOptions::default()).await?.into_value() {
        None => crate::filling::reject_if_filling(client).await,
        Some(_) => Err(Error::conflict("this cluster is a mirror that has not been cut over")
            .with_hint(format!(
                "use the source cluster instead; if the source is lost, run `kvctl del \
                     {MIRROR_KEY}` first"
            ))),
    }
}
