//! What a restore checks before it changes the cluster.

use backup_format::Manifest;
use futures_util::TryStreamExt;
use kvapi::{Client, words};

use crate::catalog::Backup;
use crate::inventory::Inventory;
use crate::source::{SORTED_BYTES_MAX, free_bytes};
use crate::{Error, Observer, Part, ranges};

/// A restore warns if it may use more than this share of a node's free disk space above the
/// reserve. The rest is for logs and compactions.
const DISK_SHARE_MAX: f64 = 0.7;
/// The default of `disk_reserve_bytes`. The cluster's status does not have a node's actual reserve.
const DISK_RESERVE_BYTES: u64 = 512 << 20;

/// Fails if the backup is known to be damaged, so that the cluster stays empty for another backup. Suspect ranges are read,
/// because they may have been repaired.
pub(super) async fn require_intact(Backup { target, manifest, .. }: &Backup) -> Result<(), Error> {
    let inventory = Inventory::of(target).await?;
    let mut entries = ranges::all_entries(target, manifest);
    while let Some(entry) = entries.try_next().await?.transpose()? {
        if !inventory.is_intact(&entry.chunks) {
            ranges::records(target, &entry).await??;
        }
    }
    Ok(())
}

/// Warns if a node's share of the backup, before compression, may exceed its free disk space.
pub(super) async fn warn_if_too_large(
    client: &Client,
    manifest: &Manifest,
    partitions: usize,
    observer: &dyn Observer,
) {
    // A cluster without a status fails the restore, with a better message.
    let Ok(status) = client.status().await else { return };
    let too_small = status.nodes.iter().filter_map(|node| {
        let free = node.info.as_ref().filter(|info| info.disk_total > 0)?.disk_available;
        let needed = manifest.content.bytes / partitions as u64 * u64::from(node.replicas);
        let usable = free.saturating_sub(DISK_RESERVE_BYTES);
        (needed as f64 > usable as f64 * DISK_SHARE_MAX).then_some((&node.name, needed, free))
    });
    if let Some((node, needed, free)) = too_small.min_by_key(|(_, _, free)| *free) {
        observer.note(&format!(
            "warning: the backup may not fit: node {node} gets about {} before compression, and \
             has {} of free disk space, including its reserve; add nodes or disk space if the \
             data does not compress",
            words::bytes(needed),
            words::bytes(free)
        ));
    }
}

/// Warns before the download if the change files exceed the temporary space. They may still fit, because a key that has
/// changed repeatedly is mostly stored once.
pub(super) async fn warn_if_changes_are_large(
    backup: &Backup,
    part: Part,
    observer: &dyn Observer,
) -> Result<(), Error> {
    let Some(changes) = &backup.changes else { return Ok(()) };
    let numbers = changes.base.after + 1..=changes.point.number;

    let (listing, parts) = tokio::try_join!(changes.chain.list(), changes.chain.list_parts())?;
    let files = listing.files.iter().map(|(number, file)| (*number, file.bytes));
    let parts = parts.iter().map(|(part, bytes)| (part.number, *bytes));
    let needed = files.chain(parts).filter(|(number, _)| numbers.contains(number));
    let bytes = needed.map(|(_, bytes)| bytes).sum::<u64>() / part.count as u64;

    let directory = std::env::temp_dir();
    if let Some(free) = free_bytes(&directory).filter(|free| bytes > free + SORTED_BYTES_MAX as u64)
    {
        observer.note(&format!(
            "warning: the changes may not fit in TMPDIR: they take {} compressed, and {} has {} of free space",
            words::bytes(bytes),
            directory.display(),
            words::bytes(free)
        ));
    }
    Ok(())
}

/// Fails if the downloaded changes cannot be sorted. Returns the temporary space that is left for other uses.
pub(super) fn require_temp_space(needed: u64) -> Result<u64, Error> {
    let directory = std::env::temp_dir();
    let free = free_bytes(&directory).unwrap_or(u64::MAX);

    free.checked_sub(needed).ok_or_else(|| {
        let message = format!(
            "sorting the changes needs another {} in {}, which has {} of free space",
            words::bytes(needed),
            directory.display(),
            words::bytes(free)
        );
        Error::other(message).with_hint("set TMPDIR to a directory with more space")
    })
}
