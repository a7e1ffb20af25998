//! Deletes old backups and change files, and the chunks that no remaining backup references.
//!
//! Manifests are deleted first, so that no backup is left without its chunks. Only files with ringkv's names are deleted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use backup_format::layout::{MANIFESTS, chunk_path, cluster_in, manifest_path};
use backup_format::retention::Retention;
use futures_util::TryStreamExt;
use serde::Serialize;

use crate::catalog::{Backup, manifests};
use crate::chain::Chain;
use crate::changes::retention::ChainPrune;
use crate::create::job::files::delete_old_jobs;
use crate::damage::unmark;
use crate::decisions::retention::{Candidate, Times, retained};
use crate::error::TargetFault;
use crate::health::{State, Verdict, verdict_path};
use crate::inventory::{Inventory, stored_chunks};
use crate::list::{Entry, describe};
use crate::lock::{Lock, LockKind};
use crate::pins::{Protection, protected, unkeep};
use crate::ranges::all_entries;
use crate::target::Target;
use crate::tasks::unless_cancelled;
use crate::{Error, Observer};

/// The most files that S3 deletes in one request.
const DELETES_MAX: usize = 1000;

#[derive(Clone, Copy, Debug)]
pub struct PruneOptions<'a> {
    pub retention: Retention,
    /// Only report what would be deleted.
    pub is_dry_run: bool,
    /// If set, no other backups are deleted.
    pub confirmed: Option<&'a [String]>,
    /// How long to wait for backups and other prunes.
    pub lock_timeout: Duration,
}

/// What a prune deleted, or would delete in a dry run.
#[derive(Debug, Default, Serialize)]
pub struct Pruned {
    /// Names of the retained backups.
    pub kept: Vec<String>,
    /// The retained backups that the policy alone would not have kept.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub protected: BTreeMap<String, Protection>,
    /// The retained backups that are not complete.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub incomplete: BTreeMap<String, State>,
    /// Names of the deleted backups.
    pub deleted: Vec<String>,
    /// Number of chunks that no retained backup references.
    pub chunks: u64,
    /// Total size of those chunks.
    pub bytes: u64,
    /// Number and total size of the change files that no retained recovery point needs.
    pub change_files: u64,
    pub change_bytes: u64,
}

/// A prune that has chosen the backups to keep.
struct Prune<'a> {
    target: &'a Target,
    /// The target's time at the start.
    now_ms: u64,
    inventory: Inventory,
    entries: Vec<Entry>,
    chains: Vec<ChainPrune>,
    outcome: Pruned,
}

/// Applies the retention policy to each cluster's backups, and deletes unreferenced chunks. If `cancelled` completes, the
/// lock is released, and its output is returned as the error.
pub async fn prune<E: From<Error>>(
    target: &Target,
    options: PruneOptions<'_>,
    observer: &Arc<dyn Observer>,
    cancelled: impl Future<Output = E>,
) -> Result<Pruned, E> {
    let lock = Lock::new(
        target,
        if options.is_dry_run { LockKind::Read } else { LockKind::Prune },
        observer,
    );
    let pruned =
        unless_cancelled(cancelled, Box::pin(run(target, options, &lock, observer.as_ref()))).await;
    lock.release().await;
    pruned
}

async fn run(
    target: &Target,
    options: PruneOptions<'_>,
    lock: &Lock,
    observer: &dyn Observer,
) -> Result<Pruned, Error> {
    if options.is_dry_run {
        let now_ms = lock.write(None).await.ok().map(|it| it.now_ms());
        lock.release().await;
        return Ok(Prune::plan(target, options, now_ms).await?.outcome);
    }

    match run_locked(target, options, lock, observer).await {
        // Deleting manifests needs no lock, and frees the space for one. Readers cannot write new pins either.
        Err(error) if error.target_fault == Some(TargetFault::Full) => {
            lock.release().await;
            let Prune { mut outcome, entries, now_ms, .. } =
                Prune::plan(target, options, None).await?;
            let pins = protected(target, now_ms).await?;
            outcome.deleted.retain(|it| !pins.contains_key(it));

            let manifests = outcome.deleted.iter().map(|name| manifest_path(name));
            let verdicts = entries.iter().map(|entry| verdict_path(&entry.name));
            target.delete_all(manifests.chain(verdicts).collect()).await?;

            let rest = run_locked(target, options, lock, observer).await.map_err(|error| {
                match error.target_fault {
                    Some(TargetFault::Full) => error
                        .with_hint("free a few kilobytes for the lock, and run the command again"),
                    Some(TargetFault::File | TargetFault::Denied) | None => error,
                }
            })?;
            Ok(Pruned { deleted: [outcome.deleted, rest.deleted].concat(), ..rest })
        }
        pruned => pruned,
    }
}

async fn run_locked(
    target: &Target,
    options: PruneOptions<'_>,
    lock: &Lock,
    observer: &dyn Observer,
) -> Result<Pruned, Error> {
    let clock = lock.acquire(options.lock_timeout).await?;
    if let Some(directory) = target.as_directory() {
        directory.delete_unfinished().await?;
    }
    delete_old_jobs(target, clock.now_ms()).await?;
    let mut prune = Prune::plan(target, options, Some(clock.now_ms())).await?;
    prune.delete_manifests(lock).await?;
    prune.delete_change_files(lock).await?;
    prune.delete_chunks(lock, observer).await?;
    prune.record_verdicts().await?;
    Ok(prune.outcome)
}

impl<'a> Prune<'a> {
    async fn plan(
        target: &'a Target,
        options: PruneOptions<'_>,
        now_ms: Option<u64>,
    ) -> Result<Self, Error> {
        let files = manifests(target).await?;
        let inventory = Inventory::of(target).await?;
        reject_moved_manifests(target).await?;

        // If the target cannot be written, its newest manifest is a lower bound.
        let now_ms = now_ms.or(files.iter().map(|file| file.modified_ms).max()).unwrap_or(0);
        let entries = describe(target, files, Some(&inventory)).await?;
        let by_cluster = candidates_by_cluster(target, &entries)?;

        let mut protected = protected(target, now_ms).await?;
        let mut chains = Vec::new();
        for chain in Chain::all(target).await? {
            let backups = by_cluster.get(&chain.cluster).into_iter().flatten();
            let complete = backups.filter(|backup| backup.state == State::Complete);
            let times: Vec<_> = complete.map(|backup| backup.times).collect();

            let mut chain = ChainPrune::plan(&chain, &times, options.retention.within_ms).await?;
            chain.protect(&mut protected);
            chains.push(chain);
        }

        let mut prune =
            Self { target, now_ms, inventory, entries, chains, outcome: Pruned::default() };
        for backups in by_cluster.values() {
            prune.apply_policy(backups, options, &protected).await?;
        }
        if options.retention.within_ms == 0 {
            for chain in &mut prune.chains {
                chain.keep_if(|base| prune.outcome.kept.contains(base));
            }
        }

        (prune.outcome.chunks, prune.outcome.bytes) = prune.inventory.unneeded();
        prune.count_change_files();
        Ok(prune)
    }

    /// Divides one cluster's backups into those to keep and those to delete.
    async fn apply_policy(
        &mut self,
        backups: &[Candidate],
        options: PruneOptions<'_>,
        protected: &BTreeMap<String, Protection>,
    ) -> Result<(), Error> {
        let retained = retained(options.retention, backups);

        for Candidate { name, state, .. } in backups {
            let is_unconfirmed =
                options.confirmed.is_some_and(|confirmed| !confirmed.contains(name));
            let is_retained = retained.contains(name.as_str()) || is_unconfirmed;
            if !is_retained && !protected.contains_key(name) {
                self.outcome.deleted.push(name.clone());
                continue;
            }

            self.keep(name, protected.get(name).filter(|_| !is_retained)).await?;
            if *state != State::Complete {
                self.outcome.incomplete.insert(name.clone(), *state);
            }
        }
        Ok(())
    }

    /// Counts the change files to delete, and returns their paths.
    fn count_change_files(&mut self) -> Vec<String> {
        let (paths, sizes): (Vec<_>, Vec<u64>) =
            self.chains.iter().flat_map(ChainPrune::unneeded).unzip();
        self.outcome.change_files = paths.len() as u64;
        self.outcome.change_bytes = sizes.iter().sum();
        paths
    }

    async fn delete_change_files(&mut self, lock: &Lock) -> Result<(), Error> {
        let marks: Vec<_> = self.chains.iter().flat_map(ChainPrune::unneeded_marks).collect();
        for batch in self.count_change_files().chunks(DELETES_MAX).chain(marks.chunks(DELETES_MAX))
        {
            lock.delete_while_held(batch.to_vec()).await?;
        }
        Ok(())
    }

    async fn keep(&mut self, name: &str, protection: Option<&Protection>) -> Result<(), Error> {
        let Backup { name, manifest, .. } = Backup::open(self.target, name.to_owned()).await?;
        manifest.pages.iter().for_each(|page| self.inventory.set_needed(page.chunk.id));
        let mut entries = all_entries(self.target, &manifest);
        while let Some(entry) = entries.try_next().await? {
            let entry = entry
                .map_err(|loss| unknown_chunks(self.target, &name, &loss.damage.to_string()))?;
            entry.chunks.iter().for_each(|chunk| self.inventory.set_needed(chunk.id));
        }
        self.outcome.protected.extend(protection.map(|it| (name.clone(), *it)));
        self.outcome.kept.push(name);
        Ok(())
    }

    /// See [`crate::pins`] for the race with readers.
    async fn delete_manifests(&mut self, lock: &Lock) -> Result<(), Error> {
        let bases = self.chains.iter().flat_map(|it| it.bases(false));
        lock.announce(self.outcome.deleted.iter().cloned().chain(bases).collect()).await?;

        let mut pins = protected(self.target, self.now_ms).await?;
        for chain in &mut self.chains {
            chain.protect(&mut pins);
            chain.mark().await?;
        }

        let pinned: Vec<_> =
            self.outcome.deleted.extract_if(.., |it| pins.contains_key(it)).collect();
        lock.delete_while_held(self.outcome.deleted.iter().map(|it| manifest_path(it)).collect())
            .await?;
        lock.announce(Vec::new()).await?;
        for name in pinned {
            self.keep(&name, pins.get(&name)).await?;
        }
        unkeep(self.target, &self.outcome.deleted).await?;
        self.target
            .delete_all(self.outcome.deleted.iter().map(|it| verdict_path(it)).collect())
            .await
    }

    async fn delete_chunks(&mut self, lock: &Lock, observer: &dyn Observer) -> Result<(), Error> {
        (self.outcome.chunks, self.outcome.bytes) = self.inventory.unneeded();
        let progress = observer.start(self.outcome.chunks as usize, "chunks deleted");
        // The inventory lacks the full names.
        let mut directories = stored_chunks(self.target).await?;
        let mut batch = Vec::new();
        let mut done = 0;
        while let Some(chunks) = directories.try_next().await? {
            for chunk in
                chunks.into_iter().filter(|it| self.inventory.is_needed(it.id) == Some(false))
            {
                batch.push(chunk_path(chunk.id));
                if batch.len() == DELETES_MAX {
                    lock.delete_while_held(std::mem::take(&mut batch)).await?;
                    done += DELETES_MAX;
                    progress(done);
                }
            }
        }
        lock.delete_while_held(batch).await
    }

    async fn record_verdicts(&mut self) -> Result<(), Error> {
        let mut marks = std::mem::take(&mut self.inventory.marks);
        unmark(
            self.target,
            marks.0.extract_if(|id| self.inventory.is_needed(*id) == Some(false)).collect(),
        )
        .await?;
        for Entry { name, health, verdict, .. } in &self.entries {
            if let Some(health) = health.filter(|_| !self.outcome.deleted.contains(name)) {
                Verdict::new(health, &marks, self.now_ms, verdict.and_then(|it| it.verified_ms))
                    .store(self.target, name)
                    .await;
            }
        }
        Ok(())
    }
}

fn candidates_by_cluster(
    target: &Target,
    entries: &[Entry],
) -> Result<BTreeMap<String, Vec<Candidate>>, Error> {
    let mut by_cluster: BTreeMap<String, Vec<Candidate>> = BTreeMap::new();

    for Entry { name, file, versions_total, manifest, health, .. } in entries {
        let manifest = manifest.as_ref().map_err(|reason| unknown_chunks(target, name, reason))?;
        by_cluster.entry(manifest.cluster.clone()).or_default().push(Candidate {
            name: name.clone(),
            times: Times { cluster_ms: manifest.began_ms, target_ms: file.modified_ms },
            versions_total: *versions_total,
            state: health.map_or(State::Damaged, |health| State::of(manifest, health)),
            state_if_intact: State::if_intact(manifest),
        });
    }
    Ok(by_cluster)
}

/// If a backup's chunks are unknown, no chunk is safe to delete.
fn unknown_chunks(target: &Target, name: &str, reason: &str) -> Error {
    Error::other(format!("cannot read the manifest of backup {name}: {reason}")).with_hint(format!(
        "repair the file, or delete {target}/{} if you do not need this backup",
        target.path(&manifest_path(name))
    ))
}

/// An operator may have moved a manifest aside in order to keep it.
async fn reject_moved_manifests(target: &Target) -> Result<(), Error> {
    for directory in target.children(MANIFESTS).await?.directories {
        let files = target.list(&format!("{MANIFESTS}/{directory}")).await?;
        if let Some(file) =
            files.iter().find(|it| it.name.strip_suffix(".json").and_then(cluster_in).is_some())
        {
            return Err(Error::other(format!(
                "the manifest {} is in the subdirectory {target}/{MANIFESTS}/{directory}",
                file.name
            ))
            .with_hint("move it back and use `kvctl backup keep`, or delete it"));
        }
    }
    Ok(())
}
