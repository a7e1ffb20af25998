//! Installs a snapshot into a new generation.

use std::io;
use std::path::PathBuf;
use std::time::Instant;

use kvcore::Generation;
use kvcore::snapshot::SnapshotManifest;
use placement::PartitionId;
use rocksdb::SstFileWriter;
use thiserror::Error;

use super::super::database::Database;
use super::super::error::StorageError;
use super::super::keys;
use super::super::options;
use super::chunk::{CHECKSUM_BYTES, ChunkDamage, KeyAndRecord, Section, VerifiedChunk};
use super::ingest::{Ingestion, ingest, reject_used_generation};
use super::partial::{self, FileEntry, Header, PartialSnapshot};

/// Raw chunks are kept uncompressed until their table file is complete, so a file ends after this
/// many bytes of chunks.
const TAIL_BYTES_MAX: u64 = 32 << 20;
/// A chunk of this size ends its file, because the file's writer keeps buffers as large as its
/// largest record.
const LARGE_CHUNK_BYTES: usize = 4 << 20;

/// Why a snapshot or one of its chunks was rejected.
#[derive(Debug, Error)]
pub enum InstallError {
    /// The generation is current or has data. An installation needs an unused generation.
    #[error("generation {generation} of partition {partition} is in use")]
    GenerationInUse { partition: PartitionId, generation: Generation },
    /// The chunk is not the next one. Nothing has changed; continue with the expected chunk.
    #[error("received chunk {found}, expected chunk {expected}")]
    OutOfOrder { expected: u32, found: u32 },
    /// The chunk is corrupt. Nothing has changed; request it again.
    #[error("chunk {number} was rejected")]
    Chunk {
        number: u32,
        #[source]
        source: ChunkDamage,
    },
    /// Chunks are missing; continue with the next chunk.
    #[error("the snapshot is incomplete after {found} chunks")]
    Incomplete {
        /// The number of chunks received.
        found: u32,
    },
    /// The source has sent a chunk after the last one: start over.
    #[error("a chunk follows the end of the snapshot")]
    AfterEnd,
    /// An earlier error left the files incomplete: start over.
    #[error("the installation failed earlier and cannot continue")]
    Failed,
    /// The store failed: start over.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A file could not be written: start over.
    #[error("writing the files of a snapshot")]
    Io(#[from] io::Error),
}

/// Receives the chunks of one snapshot, in order.
///
/// If the installer is dropped, all but the last few seconds of progress stay on disk. An installer
/// for the same manifest and generation resumes from there, in this process or a later one.
/// [`Database::delete_generation`] discards the progress.
pub struct SnapshotInstaller {
    database: Database,
    manifest: SnapshotManifest,
    partition: PartitionId,
    generation: Generation,
    partial: PartialSnapshot,
    writer: Option<SstFileWriter<'static>>,
    /// Checksums of the chunks in the current table file.
    checksums: Vec<[u8; CHECKSUM_BYTES]>,
    chunk_bytes: u64,
    last_key: Option<Vec<u8>>,
    key: Vec<u8>,
    /// The number of chunks received, and their size.
    chunks: u32,
    bytes: u64,
    /// The section of the next chunk, and that of the current table file.
    section: Section,
    file_section: Section,
    /// When the last table file was completed, and whether the raw chunks since then are also
    /// persisted.
    saved_at: Instant,
    keeps_tail: bool,
    failed: bool,
}

impl SnapshotInstaller {
    /// Starts or resumes an installation, and deletes the leftovers of the partition's other
    /// installations. Like the other methods, it may block on disk I/O.
    ///
    /// # Errors
    /// [`InstallError::GenerationInUse`], or a storage error.
    pub fn begin(
        database: &Database,
        manifest: SnapshotManifest,
        partition: PartitionId,
        generation: Generation,
    ) -> Result<Self, InstallError> {
        reject_used_generation(database, partition, generation)?;

        let directory = partial::directory_of(database.path(), partition, generation);
        for path in partial::of_partition(database.path(), partition)? {
            if path != directory {
                partial::discard(&path)?;
            }
        }

        let header = Header { partition, generation, manifest };
        let partial = match PartialSnapshot::open(&directory, &header)? {
            Some(partial) => partial,
            None => PartialSnapshot::create(&directory, &header)?,
        };

        let mut installer = Self {
            database: database.clone(),
            manifest: header.manifest,
            partition,
            generation,
            partial,
            writer: None,
            checksums: Vec::new(),
            chunk_bytes: 0,
            last_key: None,
            key: Vec::new(),
            chunks: 0,
            bytes: 0,
            section: Section::Records,
            file_section: Section::Records,
            saved_at: Instant::now(),
            keeps_tail: database.settings().install_loss_max.is_zero(),
            failed: false,
        };
        installer.resume()?;
        Ok(installer)
    }

    /// Accounts for the complete table files, and replays the chunks in the tail.
    fn resume(&mut self) -> Result<(), InstallError> {
        for file in &self.partial.files {
            self.chunks +=
                u32::try_from(file.checksums.len()).expect("journal records are bounded");
            self.bytes += file.chunk_bytes;
            self.last_key = Some(file.last_key.clone()).filter(|key| !key.is_empty());
            if file.is_system {
                self.section = Section::System;
            }
        }
        let mut bad = None;
        while let Some(bytes) = self.partial.next_tail_chunk()? {
            match self.check(&bytes) {
                Ok((chunk, records)) => self.write(&records, &chunk.checksum, bytes.len())?,
                // The process exited after completing this chunk's table file, but before
                // truncating the tail.
                Err(InstallError::OutOfOrder { expected, found }) if found < expected => {}
                Err(_) => {
                    bad = Some(bytes);
                    break;
                }
            }
        }
        self.partial.truncate_tail(bad.as_deref())?;
        Ok(())
    }

    /// Returns the number of the next chunk, at which an interrupted transfer resumes.
    #[must_use]
    pub fn resume_point(&self) -> u32 {
        self.chunks
    }

    /// Returns whether all chunks have been received.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.section == Section::End
    }

    /// Returns the total size of the received chunks.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the size of the table files written so far.
    #[must_use]
    pub fn bytes_on_disk(&self) -> u64 {
        let complete: u64 = self.partial.files.iter().map(|file| file.bytes).sum();
        complete + self.writer.as_ref().map_or(0, |writer| writer.file_size())
    }

    /// Acts as if no chunk had arrived for `install_loss_max`.
    #[cfg(test)]
    pub(crate) fn stall(&mut self) {
        self.saved_at -= self.database.settings().install_loss_max;
    }

    /// Verifies the next chunk and writes its records. A rejected chunk changes nothing.
    pub fn add_chunk(&mut self, number: u32, bytes: &[u8]) -> Result<(), InstallError> {
        if self.failed {
            return Err(InstallError::Failed);
        }
        let expected = self.chunks;
        if number != expected {
            return Err(InstallError::OutOfOrder { expected, found: number });
        }
        let (chunk, records) = self.check(bytes)?;
        // From here on, an error leaves part of a chunk in a table file, which cannot be undone. A
        // new installer must resume from the complete files.
        self.failed = true;
        if !records.is_empty() && self.file_section != self.section {
            self.finish_file()?;
        }
        if self.keeps_tail {
            self.partial.append_to_tail(bytes)?;
        }
        self.write(&records, &chunk.checksum, bytes.len())?;
        self.failed = false;
        Ok(())
    }

    /// Verifies that `bytes` is the next chunk, and parses its records.
    fn check<'a>(
        &self,
        bytes: &'a [u8],
    ) -> Result<(VerifiedChunk<'a>, Vec<KeyAndRecord<'a>>), InstallError> {
        let number = self.chunks;
        let rejected = |source| InstallError::Chunk { number, source };
        let chunk = VerifiedChunk::parse(bytes).map_err(rejected)?;
        if chunk.id != self.manifest.id {
            return Err(rejected(ChunkDamage::OtherSnapshot { found: chunk.id }));
        }
        if chunk.number != number {
            return Err(InstallError::OutOfOrder { expected: number, found: chunk.number });
        }
        if self.is_complete() {
            return Err(InstallError::AfterEnd);
        }
        let are_records = self.section == Section::Records;
        let records = chunk.rows(self.last_key.as_deref(), are_records).map_err(rejected)?;
        Ok((chunk, records))
    }

    fn write(
        &mut self,
        records: &[KeyAndRecord<'_>],
        checksum: &[u8; CHECKSUM_BYTES],
        chunk_bytes: usize,
    ) -> Result<(), InstallError> {
        let generation = self.section.of(self.generation);
        for (key, record) in records {
            keys::data_into(&mut self.key, self.partition, generation, key);
            let writer = match &mut self.writer {
                Some(writer) => writer,
                None => {
                    let path = self.partial.file(self.partial.files.len());
                    let writer = SstFileWriter::create(&options::INSTALL_FILE);
                    writer.open(&path).map_err(StorageError::engine("creating a table file"))?;
                    self.writer.insert(writer)
                }
            };
            writer.put(&self.key, record).map_err(StorageError::engine("writing a table file"))?;
        }

        if let Some((key, _)) = records.last() {
            let last = self.last_key.get_or_insert_default();
            last.clear();
            last.extend_from_slice(key);
            self.file_section = self.section;
        }

        self.chunks += 1;
        self.bytes += chunk_bytes as u64;
        self.checksums.push(*checksum);
        self.chunk_bytes += chunk_bytes as u64;

        let settings = self.database.settings();
        let bytes_max = settings.install_file_bytes;
        let loss_max = settings.install_loss_max;
        let is_overdue = self.saved_at.elapsed() >= loss_max;
        let is_slow = !self.keeps_tail && is_overdue;
        let is_large = chunk_bytes >= LARGE_CHUNK_BYTES
            || (self.keeps_tail && self.chunk_bytes >= TAIL_BYTES_MAX);
        let should_finish =
            |writer: &mut SstFileWriter<'_>| is_slow || is_large || writer.file_size() >= bytes_max;
        if !records.is_empty() && self.writer.as_mut().is_some_and(should_finish) {
            self.finish_file()?;
            // One stall must not make the rest of a long transfer write every byte twice.
            self.keeps_tail = is_overdue;
        }

        // An empty chunk ends a section.
        if records.is_empty() {
            self.section = self.section.next();
            self.last_key = None;
        }
        Ok(())
    }

    /// Makes the current table file durable, and records it in the journal.
    fn finish_file(&mut self) -> Result<(), InstallError> {
        let Some(path) = self.close_file()? else { return Ok(()) };
        // The journal entry describes the state after the chunks so far, which may have ended the
        // file's section.
        self.partial.file_complete(FileEntry {
            bytes: std::fs::metadata(path)?.len(),
            checksums: std::mem::take(&mut self.checksums),
            chunk_bytes: std::mem::take(&mut self.chunk_bytes),
            last_key: self.last_key.clone().unwrap_or_default(),
            is_system: self.section == Section::System,
        })?;
        self.saved_at = Instant::now();
        Ok(())
    }

    fn close_file(&mut self) -> Result<Option<PathBuf>, InstallError> {
        let Some(mut writer) = self.writer.take() else { return Ok(None) };
        writer.finish().map_err(StorageError::engine("finishing a table file"))?;
        Ok(Some(self.partial.file(self.partial.files.len())))
    }

    /// Checks that the snapshot is complete, and durably ingests its records into the target
    /// generation. The generation is not current until the core activates it.
    ///
    /// # Errors
    /// [`InstallError`]; the generation is then empty, and the installation can be retried.
    pub fn finish(mut self) -> Result<(), InstallError> {
        if self.failed {
            return Err(InstallError::Failed);
        }
        if !self.is_complete() {
            return Err(InstallError::Incomplete { found: self.chunks });
        }
        // Each chunk's checksum covers its snapshot ID and number, so a stream that has reached its
        // end is complete.
        let last = self.close_file()?;
        let files = (0..self.partial.files.len()).map(|number| self.partial.file(number));
        let files = files.chain(last).collect();
        let partition = self.partition;
        let generation = self.generation;
        let directory = self.partial.path().to_owned();
        let ingestion = Ingestion { partition, generation, directory: directory.clone(), files };
        ingest(&self.database, ingestion)?;
        if let Err(error) = partial::discard(&directory) {
            tracing::warn!(directory = %directory.display(), %error, "cannot delete incoming files");
        }
        Ok(())
    }
}
