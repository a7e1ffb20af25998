//! Removes a damaged table file of the Raft logs.
//!
//! The core has all unapplied entries in memory, and a snapshot replaces applied ones. So each group
//! writes its log again from memory, truncates what only the file may have, and deletes all other
//! entries. No read needs the file after that, and its removal uncovers nothing.

use kvcore::{GroupId, LogIndex};

use super::Stage;
use crate::database::Database;
use crate::error::{StorageError, chain};
use crate::internals::LiveFile;
use crate::keys::{self, Family, MetaKey};
use crate::log::tables::TableEnds;
use crate::read_point::scan_options;

/// A damaged table file of the Raft logs.
#[derive(Debug)]
pub struct DamagedLog {
    table: LiveFile,
    /// The groups whose logs the file may affect, each with an index after which it has no entry.
    pub groups: Vec<(GroupId, LogIndex)>,
}

impl Database {
    /// Returns a file of the Raft logs that was found to be damaged, if any.
    #[must_use]
    pub fn damaged_log(&self) -> Option<DamagedLog> {
        self.record_log_compaction_error();

        let damaged = self.inner.damage.files.lock().clone();
        let (name, _) = damaged.into_iter().find(|(_, file)| file.stage == Stage::Log)?;
        let table = self.live_files().into_iter().find(|live| live.name == name)?;

        let mut groups = self.groups_with_logs().ok()?;
        groups.retain(|group| table.overlaps(&keys::log_of(*group)));
        let ends = TableEnds::read(self.files(), &table);
        let groups = groups.into_iter().map(|group| (group, ends.of(group))).collect();
        Some(DamagedLog { table, groups })
    }

    /// Removes the file. The core must have written the logs of all its groups again. After a failure,
    /// [`Database::damaged_log`] returns the file again.
    pub fn remove_damaged_log(&self, DamagedLog { table, .. }: DamagedLog) {
        // The new entries must not be lost when the file already is.
        self.sync_or_exit();

        let incoming = self.incoming_lock();
        if let Err(error) = self.remove_table(&table) {
            tracing::debug!(name = %table.name, error = chain(&error), "cannot remove a damaged file yet");
            return;
        }
        self.mark_manifest(&incoming);
        drop(incoming);

        self.delete_obsolete_files();
        tracing::info!("removed the damaged file {}", table.name);
    }

    /// Lists the groups that have or had a replica here. A file may hold the deletion of a former log.
    fn groups_with_logs(&self) -> Result<Vec<GroupId>, StorageError> {
        let options = scan_options(keys::everything());
        let mut rows = self.inner.db.raw_iterator_cf_opt(self.family(Family::Meta), options);
        rows.seek_to_first();

        let mut groups = Vec::new();
        while let Some(key) = rows.key() {
            if let Some(MetaKey::Replica(group) | MetaKey::Tombstone(group, _)) =
                keys::parse_meta(key)
            {
                groups.push(group);
            }
            rows.next();
        }
        rows.status().map_err(StorageError::engine("reading the replicas' records"))?;

        groups.sort_unstable();
        groups.dedup();
        Ok(groups)
    }
}
