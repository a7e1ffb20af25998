//! Writes the rows of a rebuild into a new generation, as a snapshot that this node sends to itself.

use bytes::Bytes;
use kvcore::SnapshotId;
use kvcore::configuration::Configuration;
use kvcore::rebuild::{RowKey, Task};
use kvcore::snapshot::SnapshotManifest;
use placement::NodeId;

use super::chunk::{ChunkWriter, Section};
use super::install::{InstallError, SnapshotInstaller};
use crate::database::Database;

/// No offered snapshot has this ID, so no transfer resumes from the files of a rebuild.
const ID: SnapshotId = SnapshotId(0);

/// Receives the rows of a rebuild, in order. All methods may block on disk I/O.
pub struct RebuildWriter {
    installer: SnapshotInstaller,
    section: Section,
}

impl RebuildWriter {
    pub fn begin(database: &Database, task: &Task, node: NodeId) -> Result<Self, InstallError> {
        let manifest = SnapshotManifest {
            id: ID,
            source: node,
            configuration: Configuration::of_voters(&[]),
            state: task.basis.state,
            chunks: 0,
            bytes: 0,
            checksum: 0,
            system_chunks: 0,
            term_ranges: Vec::new(),
            is_streamed: true,
        };
        let installer =
            SnapshotInstaller::begin(database, manifest, task.partition, task.generation)?;
        Ok(Self { installer, section: Section::Records })
    }

    pub fn add(&mut self, rows: &[(RowKey, Bytes)]) -> Result<(), InstallError> {
        for rows in rows.chunk_by(|(one, _), (next, _)| one.is_system() == next.is_system()) {
            if rows[0].0.is_system() {
                self.advance_to(Section::System)?;
            }
            self.add_chunk(rows)?;
        }
        Ok(())
    }

    /// Durably ingests the rows.
    pub fn finish(mut self) -> Result<(), InstallError> {
        self.advance_to(Section::End)?;
        self.installer.finish()
    }

    /// An empty chunk ends a section.
    fn advance_to(&mut self, section: Section) -> Result<(), InstallError> {
        while self.section != section {
            self.add_chunk(&[])?;
            self.section = self.section.next();
        }
        Ok(())
    }

    fn add_chunk(&mut self, rows: &[(RowKey, Bytes)]) -> Result<(), InstallError> {
        let number = self.installer.resume_point();
        let mut chunk = ChunkWriter::new(ID, number, 0);
        rows.iter().for_each(|(row, value)| chunk.add(row.key(), value));
        self.installer.add_chunk(number, &chunk.finish())
    }
}
