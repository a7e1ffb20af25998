//! Writes the ranges of a backup, as changes to the ranges that the target already has.

use std::collections::VecDeque;
use std::sync::Arc;

use backup_format::{Manifest, RangeContent};
use tokio::task::JoinHandle;

use crate::catalog::{Chunks, load, names};
use crate::ranges::{self, WrittenRange};
use crate::target::Target;
use crate::{Error, Observer};

/// Number of ranges that are packed and written concurrently.
const CONCURRENT_WRITES: usize = 4;

/// Writes ranges to the target concurrently, and adds them to a manifest in order.
pub(super) struct Writer {
    target: Target,
    observer: Arc<dyn Observer>,
    /// The ranges whose chunks can be reused, oldest first: those of an earlier backup, then those
    /// of each abandoned pass.
    bases: Vec<Manifest>,
    /// Whether the earlier backup has yet to be chosen.
    needs_base: bool,
    in_flight: VecDeque<JoinHandle<Result<WrittenRange, Error>>>,
    written: u64,
}

impl Writer {
    /// With `is_full`, the writer uses no earlier backup.
    pub(super) fn new(target: &Target, is_full: bool, observer: &Arc<dyn Observer>) -> Self {
        Self {
            target: target.clone(),
            observer: Arc::clone(observer),
            bases: Vec::new(),
            needs_base: !is_full,
            in_flight: VecDeque::new(),
            written: 0,
        }
    }

    /// Returns the bytes that all passes have written.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Chooses the earlier backup to build on. Only the first call has an effect.
    pub(super) async fn choose_base(&mut self, cluster: &str) -> Result<(), Error> {
        if std::mem::take(&mut self.needs_base) {
            self.bases.extend(last_intact(&self.target, cluster, self.observer.as_ref()).await?);
        }
        Ok(())
    }

    pub(super) async fn write(
        &mut self,
        content: RangeContent,
        manifest: &mut Manifest,
    ) -> Result<(), Error> {
        if self.in_flight.len() >= CONCURRENT_WRITES {
            self.finish_oldest(manifest).await?;
        }
        let before = self.bases.iter().rev().find_map(|base| base.range_covering(content.range));
        let observer = Arc::clone(&self.observer);
        let writing = ranges::write(self.target.clone(), before.cloned(), content, observer);
        self.in_flight.push_back(tokio::spawn(writing));
        Ok(())
    }

    /// Waits for all writes in flight.
    pub(super) async fn flush(&mut self, manifest: &mut Manifest) -> Result<(), Error> {
        while !self.in_flight.is_empty() {
            self.finish_oldest(manifest).await?;
        }
        Ok(())
    }

    /// Makes the ranges of an abandoned pass the base of the next pass.
    pub(super) async fn start_over(&mut self, mut abandoned: Manifest) -> Result<(), Error> {
        self.flush(&mut abandoned).await?;
        for base in &mut self.bases {
            base.ranges.retain(|entry| abandoned.range_covering(entry.range).is_none());
        }
        self.bases.push(abandoned);
        self.bases.retain(|base| !base.ranges.is_empty());
        Ok(())
    }

    /// Waits for the oldest write in flight, if any, and adds its range to the manifest.
    async fn finish_oldest(&mut self, manifest: &mut Manifest) -> Result<(), Error> {
        let Some(first) = self.in_flight.pop_front() else { return Ok(()) };
        let range = first.await.map_err(|interrupted| Error::other(interrupted.to_string()))??;
        self.written += range.bytes;
        manifest.content.merge(&range.entry.content);
        manifest.ranges.push(range.entry);
        Ok(())
    }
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
