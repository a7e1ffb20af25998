//! Writes the ranges of a pass concurrently and in any order, and adds them to the manifest in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use backup_format::{Manifest, Range, RangeContent, RangeEntry};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, Semaphore};

use super::base::Bases;
use super::destination::Destination;
use crate::Error;
use crate::catalog::best_backup;

pub(super) struct Writer {
    pub destination: Arc<Destination>,
    /// The ranges of abandoned passes, oldest first. They are better bases than an earlier backup.
    abandoned: Vec<Arc<Manifest>>,
    bases: OnceCell<Bases>,
    concurrency: u32,
    /// Each write in flight holds a permit.
    permits: Arc<Semaphore>,
    results: Mutex<Results>,
}

#[derive(Default)]
struct Results {
    /// The ranges that are not in the manifest yet. An entry is `None` until its write has succeeded.
    entries: BTreeMap<Range, Option<RangeEntry>>,
    error: Option<Error>,
}

impl Writer {
    pub(super) fn new(
        destination: &Arc<Destination>,
        abandoned: Vec<Arc<Manifest>>,
        concurrency: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            destination: Arc::clone(destination),
            abandoned,
            bases: OnceCell::new(),
            concurrency: u32::try_from(concurrency).expect("concurrency is limited"),
            permits: Arc::new(Semaphore::new(concurrency)),
            results: Mutex::default(),
        })
    }

    /// Chooses what to build on, before the first write. Only the first call has an effect.
    pub(super) async fn choose_bases(&self, cluster: &str) -> Result<(), Error> {
        let Destination { target, is_full, .. } = &*self.destination;
        let choose = || async {
            let earlier = if *is_full {
                None
            } else {
                best_backup(target, cluster).await?.map(|it| it.manifest)
            };
            Bases::new(target, [earlier.as_slice(), &self.abandoned].concat()).await
        };
        self.bases.get_or_try_init(choose).await.map(drop)
    }

    /// Starts to write a range. Fails if an earlier write has failed.
    pub(super) async fn write(self: &Arc<Self>, content: RangeContent) -> Result<(), Error> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let this = Arc::clone(self);
        self.results().error.take().map_or(Ok(()), Err)?;
        self.results().entries.insert(content.range, None);
        tokio::spawn(async move {
            let bases = this.bases.get().expect("chosen when the range's partition was read");
            match this.destination.write_range(bases, content).await {
                Ok(entry) => drop(this.results().entries.insert(entry.range, Some(entry))),
                Err(error) => this.results().error = Some(error),
            }
            drop(permit);
        });
        Ok(())
    }

    /// Moves written ranges into `manifest`, up to the end of `through`. No later write may precede any of them.
    pub(super) async fn collect(
        &self,
        manifest: &mut Manifest,
        through: Range,
    ) -> Result<(), Error> {
        let next = || {
            self.results()
                .entries
                .first_entry()
                .filter(|it| it.get().is_some() && !through.precedes(*it.key()))?
                .remove()
        };
        while let Some(entry) = next() {
            self.destination
                .store(manifest.push(
                    entry,
                    self.destination.sizes,
                    self.destination.target.naming(),
                ))
                .await?;
        }
        Ok(())
    }

    /// Waits for all writes in flight, and completes `manifest`. Fails unless every write has succeeded.
    pub(super) async fn finish(&self, manifest: &mut Manifest) -> Result<(), Error> {
        let _all = self.permits.acquire_many(self.concurrency).await;
        self.results().error.take().map_or(Ok(()), Err)?;
        self.collect(manifest, Range::ALL).await?;
        if !self.results().entries.is_empty() {
            return Err(Error::other("a range could not be written"));
        }
        self.destination
            .store(manifest.finish(self.destination.sizes, self.destination.target.naming()))
            .await
    }

    /// Ends an abandoned pass, and returns the bases for the next pass.
    pub(super) async fn abandon(
        &self,
        mut manifest: Manifest,
    ) -> Result<Vec<Arc<Manifest>>, Error> {
        self.finish(&mut manifest).await?;
        Ok([&self.abandoned[..], &[Arc::new(manifest)]].concat())
    }

    fn results(&self) -> MutexGuard<'_, Results> {
        self.results.lock()
    }
}
