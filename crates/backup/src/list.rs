//! Lists the backups in a target, with their health.

use std::sync::Arc;

use backup_format::Manifest;
use backup_format::layout::manifest_path;
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::catalog::{load, manifests};
use crate::damage::Marks;
use crate::health::{Health, Verdict};
use crate::inventory::Inventory;
use crate::target::{Target, TargetFile};
use crate::{Error, pins};

/// The limits on the manifests that are loaded at a time. Each load uses other threads, which keep their heaps.
const LOADS_MAX: u64 = 8;
const LOADED_BYTES_MAX: u64 = 1 << 20;

/// A backup in a listing.
#[derive(Debug)]
pub struct Entry {
    pub name: String,
    pub(crate) file: TargetFile,
    /// The sum of the partitions' versions.
    pub(crate) versions_total: u128,
    /// The manifest without its ranges, pages and up-to-date partitions, or the reason why it cannot be read.
    pub manifest: Result<Manifest, String>,
    /// `None` in a quick listing, if the backup has no current verdict.
    pub health: Option<Health>,
    pub verdict: Option<Verdict>,
    pub is_kept: bool,
}

/// Lists all backups, oldest first. A quick listing relies on the stored verdicts, and lists no chunks.
pub async fn list(target: &Target, is_quick: bool) -> Result<Vec<Entry>, Error> {
    // The manifests come first, so that the inventory has the chunks of a backup that has just finished.
    let files = manifests(target).await?;
    let inventory = if is_quick { None } else { Some(Inventory::of(target).await?) };
    describe(target, files, inventory.as_ref()).await
}

/// Omits the backups that are pruned meanwhile.
pub async fn describe(
    target: &Target,
    files: Vec<TargetFile>,
    inventory: Option<&Inventory>,
) -> Result<Vec<Entry>, Error> {
    let (marks, kept) = tokio::try_join!(Marks::of(target), pins::kept(target))?;
    let concurrency =
        (LOADED_BYTES_MAX / files.iter().map(|it| it.bytes).fold(1, u64::max)).clamp(1, LOADS_MAX);
    let describe = async |file: TargetFile| {
        let name = file.name.clone();
        let (Some(manifest), verdict) =
            tokio::try_join!(load(target, &name), Verdict::load(target, &name))?
        else {
            return Ok(None);
        };
        let health = match (&manifest, inventory) {
            (Ok(manifest), Some(inventory)) => Some(Health::of(target, manifest, inventory).await?),
            (Ok(_), None) => verdict.filter(|it| it.is_current(&marks)).map(|it| it.health),
            (Err(_), _) => None,
        };
        if health.is_some_and(|it| !it.is_intact())
            && target.modified_ms(&manifest_path(&name)).await?.is_none()
        {
            return Ok(None);
        }

        let partitions = manifest.iter().flat_map(|manifest| &manifest.partitions);
        let versions_total = partitions.map(|partition| u128::from(partition.version)).sum();
        let manifest = manifest.map(summary);
        let is_kept = kept.contains(&name);
        Ok::<_, Error>(Some(Entry {
            name,
            file,
            versions_total,
            manifest,
            health,
            verdict,
            is_kept,
        }))
    };
    let entries: Vec<_> =
        stream::iter(files).map(describe).buffered(concurrency as usize).try_collect().await?;
    Ok(entries.into_iter().flatten().collect())
}

fn summary(manifest: Arc<Manifest>) -> Manifest {
    let mut manifest = Arc::unwrap_or_clone(manifest);
    (manifest.ranges, manifest.pages) = Default::default();
    manifest.partitions.retain(|it| it.may_be_old);
    manifest.partitions.shrink_to_fit();
    manifest
}
