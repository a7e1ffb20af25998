//! The verdict on a backup, which `create`, `ls`, `verify`, `restore` and `prune` share.

use std::sync::Arc;

use backup_format::Manifest;
use futures_util::TryStreamExt;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::damage::{Damage, Marks};
use crate::inventory::Inventory;
use crate::ranges::all_entries;
use crate::target::Target;

const VERDICTS: &str = "verdicts";

/// What a restore of a backup would give, from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Files are missing, corrupt or unreadable.
    Damaged,
    /// Partitions are missing.
    Partial,
    /// Partitions may lack acknowledged writes.
    Stale,
    Complete,
}

/// The condition of a backup's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Number of chunks that are missing or have the wrong size.
    pub chunks_missing: usize,
    /// Number of chunks that were found to be corrupt or unreadable.
    pub chunks_damaged: usize,
}

/// The last result of a check, as it is stored for quick listings. No decision depends on it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Verdict {
    #[serde(flatten)]
    pub health: Health,
    /// When the backup was checked, by the target's clock.
    pub checked_ms: u64,
    /// When it was last read in full.
    pub verified_ms: Option<u64>,
    /// The checksum of the marks of damaged chunks at that time.
    marks: u64,
}

impl State {
    /// Returns the state that a backup has if its files are intact.
    pub fn if_intact(manifest: &Manifest) -> Self {
        if !manifest.missing_partitions.is_empty() {
            Self::Partial
        } else if manifest.partitions.iter().any(|it| it.may_be_old) {
            Self::Stale
        } else {
            Self::Complete
        }
    }

    pub fn of(manifest: &Manifest, health: Health) -> Self {
        if health.is_intact() { Self::if_intact(manifest) } else { Self::Damaged }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Partial => "partial",
            Self::Stale => "stale",
            Self::Complete => "complete",
        }
    }
}

impl Health {
    /// Reads a backup's pages, and looks up its other chunks.
    pub(crate) async fn of(
        target: &Target,
        manifest: &Arc<Manifest>,
        inventory: &Inventory,
    ) -> Result<Self, Error> {
        let mut health = Self::default();
        let mut entries = all_entries(target, manifest);
        while let Some(entry) = entries.try_next().await? {
            let Ok(entry) = entry.map_err(|loss| health.add(&loss.damage)) else { continue };
            for chunk in &entry.chunks {
                if !inventory.has(chunk) {
                    health.chunks_missing += 1;
                } else if inventory.marks.0.contains(&chunk.id) {
                    health.chunks_damaged += 1;
                }
            }
        }
        Ok(health)
    }

    pub(crate) fn add(&mut self, damage: &Damage) {
        match damage.defect {
            None => self.chunks_missing += 1,
            Some(_) => self.chunks_damaged += 1,
        }
    }

    pub fn is_intact(self) -> bool {
        self == Self::default()
    }
}

impl Verdict {
    pub(crate) fn new(
        health: Health,
        marks: &Marks,
        checked_ms: u64,
        verified_ms: Option<u64>,
    ) -> Self {
        Self { health, checked_ms, verified_ms, marks: marks.checksum() }
    }

    pub(crate) async fn load(target: &Target, name: &str) -> Result<Option<Self>, Error> {
        Ok(target
            .try_read(&verdict_path(name))
            .await?
            .ok()
            .flatten()
            .and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// If the verdict cannot be written, the previous verdict is deleted.
    pub(crate) async fn store(self, target: &Target, name: &str) {
        let json = serde_json::to_vec(&self).expect("a verdict has only numbers");
        if target.write(&verdict_path(name), json.into()).await.is_err() {
            let _ = target.delete(&verdict_path(name)).await;
        }
    }

    /// Returns false if chunks that the backup may use have since been found damaged, or have been repaired.
    pub(crate) fn is_current(self, marks: &Marks) -> bool {
        self.marks == marks.checksum() || (marks.0.is_empty() && self.health.is_intact())
    }
}

pub fn verdict_path(name: &str) -> String {
    format!("{VERDICTS}/{name}")
}
