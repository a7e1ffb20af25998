//! Detects that the node starts on a copy of its store, which may lack writes that it has acknowledged.

use kvcore::Level;
use placement::NodeId;
use serde::{Deserialize, Serialize};
use storage::{DataDirectory, SidecarFile};

use crate::runtime::clock;

/// The contents of the file `STORE-ID`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoreId {
    node: NodeId,
    fingerprint: u128,
    /// When the node first started on this copy, in Unix milliseconds, or 0 for the original.
    copied_ms: u64,
}

/// Returns [`kvcore::Settings::store_copied_ms`], and records it for later starts. `level` is that of the
/// stored view.
pub(super) fn detect(directory: &DataDirectory, node: NodeId, level: Option<Level>) -> u64 {
    let fingerprint = directory.store_fingerprint().unwrap_or_default();
    let stored = SidecarFile::StoreId.read::<StoreId>(directory).ok().flatten();

    let is_copy = match stored {
        Some(stored) if (stored.node, stored.fingerprint) == (node, fingerprint) => {
            return stored.copied_ms;
        }
        Some(stored) => stored.node == node,
        // An operator deletes the file after restoring an image of the volume.
        None => level >= Some(Level::RAISED_VERSIONS),
    };

    let copied_ms = if is_copy { clock::wall_ms() } else { 0 };
    let id = StoreId { node, fingerprint, copied_ms };
    if let Err(error) = SidecarFile::StoreId.write(directory, &id) {
        tracing::warn!(%error, "cannot write STORE-ID, so the next start takes the store for a copy");
    }

    if !is_copy {
        return 0;
    }
    tracing::info!(
        "the data directory is a copy: if all nodes were stopped, versions skip those of any lost writes"
    );
    // This process needs no clock to know that every logged time precedes the copy.
    u64::MAX
}
