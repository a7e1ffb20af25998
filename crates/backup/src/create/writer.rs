//! Writes the ranges of a pass, as changes to the ranges that the target already has.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use backup_format::{Manifest, RangeContent, RangeEntry};
use tokio::sync::{OnceCell, Semaphore};

use crate::catalog::{Chunks, load, names};
use crate::ranges;
use crate::target::Target;
use crate::{Error, Observer};

/// What the passes of a backup share.
pub(super) struct Destination {
    pub target: Target,
    pub observer: Arc<dyn Observer>,
    /// The earlier backup whose chunks can be reused.
    earlier: OnceCell<Option<Manifest>>,
    written: AtomicU64,
}

/// Writes ranges concurrently and in any order, and collects their entries.
pub(super) struct Writer {
    destination: Arc<Destination>,
    /// The ranges of abandoned passes, oldest first. They are better bases than an earlier backup.
    abandoned: Vec<Manifest>,
    concurrency: u32,
    /// Each write in flight holds a permit.
    permits: Arc<Semaphore>,
    results: Arc<Mutex<Results>>,
}

#[derive(Default)]
struct Results {
    started: usize,
    entries: Vec<RangeEntry>,
    error: Option<Error>,
}

impl Destination {
    /// With `is_full`, no earlier backup is used.
    pub(super) fn new(target: &Target, is_full: bool, observer: &Arc<dyn Observer>) -> Arc<Self> {
        Arc::new(Self {
            target: target.clone(),
            observer: Arc::clone(observer),
            earlier: OnceCell::new_with(is_full.then_some(None)),
            written: AtomicU64::new(0),
        })
    }

    /// Returns the bytes that all passes have written.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Chooses the earlier backup to build on. Only the first call has an effect.
    pub(super) async fn choose_base(&self, cluster: &str) -> Result<(), Error> {
        let choose = || last_intact(&self.target, cluster, self.observer.as_ref());
        self.earlier.get_or_try_init(choose).await.map(drop)
    }
}

impl Writer {
    pub(super) fn new(
        destination: &Arc<Destination>,
        abandoned: Vec<Manifest>,
        concurrency: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            destination: Arc::clone(destination),
            abandoned,
            concurrency: u32::try_from(concurrency).expect("concurrency is limited"),
            permits: Arc::new(Semaphore::new(concurrency)),
            results: Arc::default(),
        })
    }

    pub(super) fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Starts to write a range. Fails if an earlier write has failed.
    pub(super) async fn write(&self, content: RangeContent) -> Result<(), Error> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        {
            let mut results = lock(&self.results);
            results.error.take().map_or(Ok(()), Err)?;
            results.started += 1;
        }
        let (destination, results) = (Arc::clone(&self.destination), Arc::clone(&self.results));
        let mut bases =
            self.abandoned.iter().rev().chain(destination.earlier.get().into_iter().flatten());
        let before = bases.find_map(|base| base.range_covering(content.range)).cloned();
        tokio::spawn(async move {
            let Destination { target, observer, written, .. } = &*destination;
            match ranges::write(target.clone(), before, content, Arc::clone(observer)).await {
                Ok(range) => {
                    written.fetch_add(range.bytes, Ordering::Relaxed);
                    lock(&results).entries.push(range.entry);
                }
                Err(error) => lock(&results).error = Some(error),
            }
            drop(permit);
        });
        Ok(())
    }

    /// Waits for all writes in flight, and moves the written ranges into `manifest`. Fails unless
    /// every write has succeeded.
    pub(super) async fn finish(&self, manifest: &mut Manifest) -> Result<(), Error> {
        let _all = self.permits.acquire_many(self.concurrency).await;
        let Results { started, mut entries, error } = std::mem::take(&mut *lock(&self.results));
        error.map_or(Ok(()), Err)?;
        if entries.len() != started {
            return Err(Error::other("a range could not be written"));
        }
        entries.sort_unstable_by_key(|entry| entry.range);
        entries.iter().for_each(|entry| manifest.content.merge(&entry.content));
        manifest.ranges = entries;
        Ok(())
    }

    /// Ends an abandoned pass, and returns the bases for the next pass.
    pub(super) async fn abandon(&self) -> Result<Vec<Manifest>, Error> {
        let mut last = Manifest::new(String::new(), 0);
        self.finish(&mut last).await?;
        let mut bases = self.abandoned.clone();
        for base in &mut bases {
            base.ranges.retain(|entry| last.range_covering(entry.range).is_none());
        }
        bases.push(last);
        bases.retain(|base| !base.ranges.is_empty());
        Ok(bases)
    }
}

fn lock(results: &Mutex<Results>) -> MutexGuard<'_, Results> {
    results.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the newest backup of this cluster that has all its chunks. Falls back to a backup of
/// another cluster, from which this cluster may have been restored.
async fn last_intact(
    target: &Target,
    cluster: &str,
    observer: &dyn Observer,
) -> Result<Option<Manifest>, Error> {
    let chunks = Chunks::of(target).await?;
    let mut fallback = None;
    for name in names(target).await?.iter().rev() {
        let Ok(manifest) = load(target, name).await? else { continue };
        if chunks.missing(&manifest) > 0 {
            observer.note(&format!(
                "backup {name} is damaged and is not used as a base; see `kvctl backup verify`"
            ));
            continue;
        }
        if manifest.cluster == cluster {
            return Ok(Some(manifest));
        }
        fallback = fallback.or(Some(manifest));
    }
    Ok(fallback)
}
