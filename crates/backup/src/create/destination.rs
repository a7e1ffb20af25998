//! Stores the files of a backup: its chunks, and finally its manifest.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use backup_format::layers::{self, Change};
use backup_format::layout::{FileSizes, chunk_path, manifest_path, name_and_bytes};
use backup_format::{ChunkFile, Item, Layer, Manifest, Naming, Range, RangeContent, RangeEntry};
use kvapi::ErrorKind;
use kvapi::moment::{RemoteClock, utc};

use super::Created;
use super::base::Bases;
use crate::damage::{Marks, unmark};
use crate::health::{Health, Verdict};
use crate::inventory::Inventory;
use crate::lock::Lock;
use crate::pins::keep_discarded_keys;
use crate::target::Target;
use crate::tasks::run_blocking;
use crate::{Error, Observer, ranges};

/// What the passes of a backup share.
pub(super) struct Destination {
    pub target: Target,
    pub target_clock: RemoteClock,
    pub lock: Arc<Lock>,
    pub lock_timeout: Duration,
    pub observer: Arc<dyn Observer>,
    /// Do not use an earlier backup as a base.
    pub is_full: bool,
    pub sizes: FileSizes,
    pub written: AtomicU64,
}

impl Destination {
    /// Returns the bytes that all passes have written.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Writes a range, and reuses the intact chunks of its base.
    pub(super) async fn write_range(
        &self,
        bases: &Bases,
        RangeContent { range, items }: RangeContent,
    ) -> Result<RangeEntry, Error> {
        let (content, items) = run_blocking(move || (ranges::digest(&items), items)).await?;
        let mut chunks = match bases.covering(range, self.observer.as_ref()).await? {
            Some(it)
                if it.range == range
                    && it.content == content
                    && bases.inventory.is_intact(&it.chunks) =>
            {
                return Ok(it);
            }
            base => base.map(|it| it.chunks).unwrap_or_default(),
        };

        let unpacked = ranges::chunks(&self.target, &chunks).await?.unwrap_or_else(|damage| {
            self.observer.note(&format!("{damage}; rewriting its range"));
            Vec::new()
        });

        let naming = self.target.naming();
        let (kept, file) = run_blocking(move || packed(range, &unpacked, &items, naming)).await?;
        chunks.truncate(kept);
        chunks.extend(file.as_ref().map(Layer::of));
        self.store(file).await?;

        // Each of these chunks has just been read or written.
        let repaired = chunks
            .iter()
            .map(|it| it.id)
            .filter(|it| bases.inventory.marks.0.contains(it))
            .collect();
        unmark(&self.target, repaired).await?;

        Ok(RangeEntry { range, content, chunks })
    }

    /// Stores a chunk, unless an intact copy already exists.
    pub(super) async fn store(&self, file: Option<ChunkFile>) -> Result<(), Error> {
        let Some(ChunkFile { id, bytes }) = file else { return Ok(()) };
        let replaced = match self.target.try_read(&chunk_path(id)).await? {
            Ok(Some(found)) if found == bytes => return Ok(()),
            Ok(None) => Vec::new(),
            Ok(Some(_)) | Err(_) => vec![id],
        };
        self.written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        self.target.write(&chunk_path(id), bytes).await?;
        unmark(&self.target, replaced).await
    }

    /// Writes the manifest, which commits the backup. All chunks must already be durable.
    pub(super) async fn publish(&self, manifest: Manifest) -> Result<Created, Error> {
        if manifest.partitions.is_empty() {
            return Err(Error::new(ErrorKind::Unavailable, "no partition can be read")
                .with_hint("kvctl status"));
        }
        let target = &self.target;
        let manifest = Arc::new(manifest);
        let (name, bytes) = name_and_bytes(&manifest, &utc(manifest.began_ms), target.naming());
        let marks = Marks::of(target).await?;
        let failed = Error::conflict(
            "the backup was not created, because chunks were pruned or found damaged meanwhile",
        )
        .with_hint("run the command again");
        if !self.still_has_chunks(&manifest, !marks.0.is_empty()).await? {
            return Err(failed);
        }
        target.check_encryption().await?;
        keep_discarded_keys(target, &manifest, self.observer.as_ref()).await?;
        target.write(&manifest_path(&name), bytes.into()).await?;
        // A prune lists the locks before the manifests. If the lock still exists after the manifest was written, any prune
        // sees at least one of the two.
        if !self.still_has_chunks(&manifest, false).await? {
            target.delete(&manifest_path(&name)).await?;
            return Err(failed);
        }
        Verdict::new(Health::default(), &marks, self.target_clock.now_ms(), None)
            .store(target, &name)
            .await;
        Ok(Created { name, manifest, written: self.written() })
    }

    /// Checks the chunks if they are in doubt, or if the lock has expired while this process was stalled.
    async fn still_has_chunks(
        &self,
        manifest: &Arc<Manifest>,
        is_in_doubt: bool,
    ) -> Result<bool, Error> {
        match self.lock.is_valid().await? {
            true if !is_in_doubt => return Ok(true),
            true => {}
            false => drop(self.lock.acquire(self.lock_timeout).await?),
        }
        Ok(Health::of(&self.target, manifest, &Inventory::of(&self.target).await?)
            .await?
            .is_intact())
    }
}

/// Returns how many of the old chunks to keep, and the new chunk to add after them, if any.
fn packed(
    range: Range,
    unpacked: &[Vec<Item>],
    items: &[Item],
    naming: Naming,
) -> (usize, Option<ChunkFile>) {
    match layers::change(range, unpacked, items) {
        Change::Unchanged => (unpacked.len(), None),
        Change::Patch { after, items } => (after, Some(ChunkFile::pack(&items, naming))),
        Change::Full => (0, Some(ChunkFile::pack(items, naming))),
    }
}
