//! Chooses the backup on which new points build: the newest one that the change files continue, whoever has created it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use backup_format::changes::{Base, PartitionProgress, Point};
use backup_format::layout::MANIFESTS;
use kvapi::changes::ChangesStatus;

use crate::catalog::{self, Backup};
use crate::chain::{Chain, Listing};
use crate::health::Verdict;
use crate::source::Failures;
use crate::{Error, Observer, Source};

/// Only this many of the newest backups are examined at the start.
const CANDIDATES_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Bases {
    current: Option<(Base, Backup)>,
    examined: BTreeSet<String>,
    /// Oldest first.
    candidates: Vec<Backup>,
}

impl Bases {
    pub async fn resume(chain: &Chain, base: Option<Base>) -> Result<Self, Error> {
        let Some(base) = base else { return Ok(Self::default()) };
        let backup = load(chain, &base.name).await?;
        Ok(Self {
            examined: BTreeSet::from([base.name.clone()]),
            current: backup.map(|it| (base, it)),
            candidates: Vec::new(),
        })
    }

    pub fn current(&self) -> Option<Base> {
        self.current.as_ref().map(|it| it.0.clone())
    }

    pub fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(
            self.current.as_ref().map_or(0, |it| now_ms.saturating_sub(it.1.manifest.ended_ms)),
        )
    }

    /// Returns the partitions whose stored changes do not continue the base.
    pub fn discontinued(&self, progress: &[PartitionProgress]) -> Vec<u32> {
        let versions = self.current.iter().flat_map(|it| it.1.versions());
        (0..)
            .zip(progress.iter().zip(versions))
            .filter(|(_, (it, version))| !it.continues(*version))
            .map(|it| it.0)
            .collect()
    }

    /// Gives up the base if a change file after it is broken.
    pub fn check_files(&mut self, listing: &Listing, observer: &dyn Observer) {
        if self.current.take_if(|(base, _)| is_broken(base, listing)).is_some() {
            observer.note("warning: a change file is missing or damaged, so later points need a new base backup");
        }
    }

    /// Looks for new backups. Call this before a point is read, so that the point is later than they are.
    pub async fn refresh(&mut self, chain: &Chain, observer: &dyn Observer) -> Result<(), Error> {
        let mut files = chain.target.list(MANIFESTS).await?;
        files.sort_by_key(|it| (it.modified_ms, it.name.clone()));
        let names = files.iter().filter_map(|it| it.name.strip_suffix(".json"));
        let names: Vec<_> = names
            .filter(|it| catalog::is_of_cluster(it, &chain.cluster))
            .map(str::to_owned)
            .collect();
        if let Some(Base { name, .. }) = self.current()
            && (!names.contains(&name) || is_damaged(chain, &name).await?)
        {
            observer.note(&format!("warning: the base backup {name} is missing or damaged"));
            self.current = None;
        }
        let after_current = self
            .current
            .as_ref()
            .and_then(|(base, _)| names.iter().position(|it| *it == base.name));
        let first = names.len().saturating_sub(CANDIDATES_MAX).max(after_current.unwrap_or(0));
        for name in names[first..].iter().filter(|it| !self.examined.contains(*it)) {
            self.candidates.extend(load(chain, name).await?);
        }
        self.examined = names.into_iter().collect();
        Ok(())
    }

    /// Moves to a new backup if this point can build on it.
    pub async fn advance(
        &mut self,
        source: &Source,
        chain: &Chain,
        point: &Point,
        progress: &[PartitionProgress],
    ) -> Result<(), Error> {
        for backup in self.candidates.iter().rev() {
            let listing = chain.list().await?;
            let versions = backup.versions();
            let is_newer = self.current.as_ref().is_none_or(|(_, current)| {
                current.versions().iter().zip(&versions).all(|(old, new)| old <= new)
            });
            let located = listing.locate(&backup.name, &backup.manifest, point, progress).await?;
            if let Some(base) = located.filter(|it| is_newer && !is_broken(it, &listing))
                && is_in_history(source, backup).await?
            {
                self.current = Some((base, backup.clone()));
                break;
            }
        }
        self.candidates.clear();
        Ok(())
    }
}

/// A restore from disk snapshots can undo writes that a backup has, and that no point has.
async fn is_in_history(source: &Source, backup: &Backup) -> Result<bool, Error> {
    let partitions = &backup.manifest.partitions;
    let has_diverged = Cell::new(false);
    let cursors = partitions.iter().map(|it| (it.partition, it.cursor.clone()));
    source
        .without_records()
        .read_changes(cursors, &Failures::new(), async |head, _| {
            has_diverged.set(has_diverged.get() || head.status == ChangesStatus::Diverged);
            Ok(())
        })
        .await?;
    Ok(!has_diverged.get() && partitions.iter().all(|it| it.cursor.is_some()))
}

fn is_broken(base: &Base, listing: &Listing) -> bool {
    (base.after + 1..listing.next_number()).any(|it| listing.is_broken(it))
}

async fn is_damaged(chain: &Chain, name: &str) -> Result<bool, Error> {
    Ok(Verdict::load(&chain.target, name).await?.is_some_and(|it| !it.health.is_intact()))
}

async fn load(chain: &Chain, name: &str) -> Result<Option<Backup>, Error> {
    let manifest = catalog::load(&chain.target, name).await?.and_then(Result::ok);
    let is_damaged = is_damaged(chain, name).await?;
    Ok(manifest.filter(|_| !is_damaged).map(|manifest| Backup {
        target: chain.target.clone(),
        name: name.to_owned(),
        manifest,
        changes: None,
    }))
}
