//! Serves the rows of a running replica that may be damaged, for a rebuild ([`kvcore::rebuild`]).

use kvcore::GroupId;
use kvcore::configuration::Member;
use kvcore::rebuild::{RowQuery, Source, SourcePage};
use placement::PartitionId;
use thiserror::Error;

use super::verify::FileFault;
use super::{Ages, GenerationId, RowReader};
use crate::database::Database;
use crate::error::StorageError;
use crate::internals::{EngineError, FileName, LiveFile};
use crate::keys::{Family, KeyRange};

/// Why a replica supplies no page.
#[derive(Debug, Error)]
pub enum ReadRowsError {
    #[error("this node has no usable replica of the partition")]
    NoReplica,
    #[error("a file of the replica may hold stale rows")]
    Untrusted,
    /// A later attempt may succeed.
    #[error("cannot list the rows: {0}")]
    Engine(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl From<EngineError> for ReadRowsError {
    fn from(error: EngineError) -> Self {
        Self::Engine(error.0)
    }
}

impl Database {
    /// Reads the first page of a range of a partition's rows. Blocks on disk I/O.
    pub fn readable_rows(
        &self,
        partition: PartitionId,
        query: &RowQuery,
    ) -> Result<SourcePage, ReadRowsError> {
        let point = self.read_point();
        let replica = point.replica(GroupId::of_partition(partition))?;
        let replica = replica.filter(|(record, _)| !record.is_set_aside);
        let (record, progress) = replica.ok_or(ReadRowsError::NoReplica)?;
        let node = record.configuration.node_of(record.replica).ok_or(ReadRowsError::NoReplica)?;

        let generation = (partition, record.generation);
        let applied = progress.applied.index;
        let reader = RowReader {
            files: self.files(),
            snapshot: point.snapshot(),
            partition,
            record: &record,
            applied,
            ages: &Ages::load(self.files())?,
            may_need: &|file| self.may_need(generation, file),
            on_damage: &|name| self.record_damaged_file(name),
        };
        let page = reader.read(query)?;
        if self.may_be_stale(generation, &reader.stored_range(&query.range))? {
            return Err(ReadRowsError::Untrusted);
        }

        let member = Member { replica: record.replica, node };
        Ok(SourcePage { source: Source { member, generation: record.generation }, applied, page })
    }

    /// Returns whether a range depends on a file whose wrong block cannot be told from the others.
    fn may_be_stale(
        &self,
        generation: GenerationId,
        range: &KeyRange,
    ) -> Result<bool, EngineError> {
        let mut suspects: Vec<FileName> = self.inner.damage.files.lock().keys().copied().collect();
        let mut staleness = self.inner.damage.staleness.lock();
        suspects.retain(|name| staleness.get(name) != Some(&false));
        if suspects.is_empty() {
            return Ok(false);
        }

        for file in self.live_files().iter().filter(|file| suspects.contains(&file.name)) {
            let is_stale = staleness.contains_key(&file.name)
                || matches!(self.find_fault(file)?, Some(FileFault::Checksum));
            staleness.insert(file.name, is_stale);

            let is_blob = matches!(file.name, FileName::Blob(_));
            if is_stale && self.may_need(generation, file) && (is_blob || file.overlaps(range)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns `false` for a damaged file that the generation is known to be independent of.
    fn may_need(&self, generation: GenerationId, file: &LiveFile) -> bool {
        let files = self.inner.damage.files.lock();
        let dependents = files.get(&file.name).and_then(|damaged| damaged.dependents.as_ref());
        file.family == Family::Data && dependents.is_none_or(|list| list.contains(&generation))
    }
}
