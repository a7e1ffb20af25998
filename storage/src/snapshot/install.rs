//! Installing a snapshot into a generation of its own.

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
use super::chunk::{CHECKSUM_BYTES, ChunkDamage, KeyAndRecord, Section, Total, VerifiedChunk};
use super::ingest::{Ingestion, ingest, refuse_used_generation};
use super::partial::{self, FileNote, Header, PartialCopy};

/// Chunks are kept uncompressed until their file is complete, so a file ends after so many bytes of them.
const TAIL_BYTES_MAX: u64 = 32 << 20;
/// A chunk of this size ends its file, because the file's writer keeps buffers as large as its largest record.
const LARGE_CHUNK_BYTES: usize = 4 << 20;

/// Why a snapshot, or a chunk of it, was not taken.
#[derive(Debug, Error)]
pub enum InstallError {
    /// The generation is current or has data: an installation needs a fresh one.
    #[error("generation {generation} of partition {partition} is in use")]
    GenerationInUse {
        /// The partition.
        partition: PartitionId,
        /// The generation.
        generation: Generation,
    },
    /// Not the next chunk: nothing has changed, go on with the one expected.
    #[error("received chunk {found}, expected chunk {expected}")]
    OutOfOrder {
        /// The chunk that is due.
        expected: u32,
        /// The chunk that came.
        found: u32,
    },
    /// The chunk is damaged: nothing has changed, ask for it again.
    #[error("chunk {number} was rejected")]
    Chunk {
        /// The chunk.
        number: u32,
        /// What is wrong with it.
        #[source]
        source: ChunkDamage,
    },
    /// Chunks are missing: go on with the one that is due.
    #[error("the snapshot is incomplete after {found} chunks")]
    Incomplete {
        /// How many were taken.
        found: u32,
    },
    /// The chunks are whole, but not those of the manifest: start over.
    #[error("the chunks do not match the manifest")]
    Mismatch,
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

/// Takes the chunks of one snapshot, in order. All but the last seconds of it stay on disk when it is dropped,
/// and an installer of the same manifest and generation goes on from there, in this process or a
/// later one. [`Database::delete_generation`] discards it.
pub struct SnapshotInstaller {
    database: Database,
    manifest: SnapshotManifest,
    partition: PartitionId,
    generation: Generation,
    partial: PartialCopy,
    writer: Option<SstFileWriter<'static>>,
    /// Of the chunks in the file that is being written.
    checksums: Vec<[u8; CHECKSUM_BYTES]>,
    chunk_bytes: u64,
    last_key: Option<Vec<u8>>,
    key: Vec<u8>,
    total: Total,
    /// Of the chunk that is due, and of the file that is being written.
    section: Section,
    file_section: Section,
    /// When the last file was complete, and whether the chunks since then are kept too.
    saved_at: Instant,
    keeps_tail: bool,
    failed: bool,
}

impl SnapshotInstaller {
    /// Begins an installation, or goes on with it. May wait for the disk, like everything here. What
    /// other installations of the partition left behind is deleted.
    ///
    /// # Errors
    /// [`InstallError::GenerationInUse`] and those of the store.
    pub fn begin(
        database: &Database,
        manifest: SnapshotManifest,
        partition: PartitionId,
        generation: Generation,
    ) -> Result<Self, InstallError> {
        refuse_used_generation(database, partition, generation)?;
        let directory = partial::directory_of(database.path(), partition, generation);
        for path in partial::of_partition(database.path(), partition)? {
            if path != directory {
                partial::discard(&path)?;
            }
        }
        let header = Header { partition, generation, manifest };
        let partial = match PartialCopy::open(&directory, &header)? {
            Some(partial) => partial,
            None => PartialCopy::create(&directory, &header)?,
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
            total: Total::default(),
            section: Section::Records,
            file_section: Section::Records,
            saved_at: Instant::now(),
            keeps_tail: database.settings().install_loss_max.is_zero(),
            failed: false,
        };
        installer.resume()?;
        Ok(installer)
    }

    /// Counts the files that are complete, and writes the chunks of the tail again.
    fn resume(&mut self) -> Result<(), InstallError> {
        for file in &self.partial.files {
            for checksum in &file.checksums {
                self.total.add(checksum, 0);
            }
            self.total.bytes += file.chunk_bytes;
            self.last_key = Some(file.last_key.clone()).filter(|key| !key.is_empty());
            let is_measured_system = self.total.chunks > self.manifest.first_system_chunk();
            if file.is_system || (is_measured_system && !self.manifest.is_streamed) {
                self.section = Section::System;
            }
        }
        self.advance(false);
        let mut bad = None;
        while let Some(bytes) = self.partial.next_of_tail()? {
            match self.check(&bytes) {
                Ok((chunk, records)) => self.write(&records, &chunk.checksum, bytes.len())?,
                // The process ended when the file that it is in was complete and the tail not cut.
                Err(InstallError::OutOfOrder { expected, found }) if found < expected => {}
                Err(_) => {
                    bad = Some(bytes);
                    break;
                }
            }
        }
        self.partial.end_tail(bad.as_deref())?;
        Ok(())
    }

    /// The chunk that is due: where a copy that was interrupted goes on.
    #[must_use]
    pub fn resume_point(&self) -> u32 {
        self.total.chunks
    }

    /// Whether all chunks are here.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.section == Section::End
    }

    /// Bytes of the chunks that are here.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.total.bytes
    }

    /// Bytes of the table files that those chunks have become.
    #[must_use]
    pub fn bytes_on_disk(&self) -> u64 {
        let complete: u64 = self.partial.files.iter().map(|file| file.bytes).sum();
        complete + self.writer.as_ref().map_or(0, |writer| writer.file_size())
    }

    /// Verifies the next chunk and takes its records.
    ///
    /// # Errors
    /// [`InstallError`]; a chunk that is refused changes nothing.
    pub fn add_chunk(&mut self, number: u32, bytes: &[u8]) -> Result<(), InstallError> {
        if self.failed {
            return Err(InstallError::Failed);
        }
        let expected = self.total.chunks;
        if number != expected {
            return Err(InstallError::OutOfOrder { expected, found: number });
        }
        let (chunk, records) = self.check(bytes)?;
        // From here on an error leaves half a chunk in a file, which cannot be taken back: another
        // installer goes on from what is whole.
        self.failed = true;
        if !records.is_empty() && self.file_section != self.section {
            self.finish_file()?;
        }
        if self.keeps_tail {
            self.partial.keep(bytes)?;
        }
        self.write(&records, &chunk.checksum, bytes.len())?;
        self.failed = false;
        Ok(())
    }

    /// Whether a chunk is the one that is due, and its records.
    fn check<'a>(
        &self,
        bytes: &'a [u8],
    ) -> Result<(VerifiedChunk<'a>, Vec<KeyAndRecord<'a>>), InstallError> {
        let number = self.total.chunks;
        let refused = |source| InstallError::Chunk { number, source };
        let chunk = VerifiedChunk::parse(bytes).map_err(refused)?;
        if chunk.id != self.manifest.id {
            return Err(refused(ChunkDamage::OtherSnapshot { found: chunk.id }));
        }
        if chunk.number != number {
            return Err(InstallError::OutOfOrder { expected: number, found: chunk.number });
        }
        if self.is_complete() {
            return Err(InstallError::Mismatch);
        }
        let are_records = self.section == Section::Records;
        let records = chunk.rows(self.last_key.as_deref(), are_records).map_err(refused)?;
        Ok((chunk, records))
    }

    /// Moves on to the section of the chunk that is due. An empty chunk `ends` a section of a streamed snapshot.
    fn advance(&mut self, ends: bool) {
        let due = self.total.chunks;
        let section = match self.manifest.is_streamed {
            true if ends => self.section.next(),
            true => self.section,
            false if due < self.manifest.first_system_chunk() => Section::Records,
            false if due < self.manifest.chunks => Section::System,
            false => Section::End,
        };
        if section != self.section {
            (self.section, self.last_key) = (section, None);
        }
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
        self.total.add(checksum, chunk_bytes);
        self.checksums.push(*checksum);
        self.chunk_bytes += chunk_bytes as u64;
        let settings = self.database.settings();
        let (bytes_max, loss_max) = (settings.install_file_bytes, settings.install_loss_max);
        let is_slow = !self.keeps_tail && self.saved_at.elapsed() >= loss_max;
        let is_large = chunk_bytes >= LARGE_CHUNK_BYTES
            || (self.keeps_tail && self.chunk_bytes >= TAIL_BYTES_MAX);
        let is_due =
            |writer: &mut SstFileWriter<'_>| is_slow || is_large || writer.file_size() >= bytes_max;
        if !records.is_empty() && self.writer.as_mut().is_some_and(is_due) {
            self.finish_file()?;
            self.keeps_tail |= is_slow;
        }
        self.advance(records.is_empty());
        Ok(())
    }

    /// Makes the file that is being written durable, and notes it.
    fn finish_file(&mut self) -> Result<(), InstallError> {
        let Some(path) = self.close_file()? else { return Ok(()) };
        // The note resumes after the chunks so far, which may have ended the section of the file.
        self.partial.file_complete(FileNote {
            bytes: std::fs::metadata(path)?.len(),
            checksums: std::mem::take(&mut self.checksums),
            chunk_bytes: std::mem::take(&mut self.chunk_bytes),
            last_key: self.last_key.clone().unwrap_or_default(),
            is_system: self.manifest.is_streamed && self.section == Section::System,
        })?;
        self.saved_at = Instant::now();
        Ok(())
    }

    fn close_file(&mut self) -> Result<Option<PathBuf>, InstallError> {
        let Some(mut writer) = self.writer.take() else { return Ok(None) };
        writer.finish().map_err(StorageError::engine("finishing a table file"))?;
        Ok(Some(self.partial.file(self.partial.files.len())))
    }

    /// Checks that the snapshot is whole and makes its records part of the store, durably. They are
    /// in the generation given at the beginning, which is not current until the core says so.
    ///
    /// # Errors
    /// [`InstallError`]; the generation is then empty, and may be tried again.
    pub fn finish(mut self) -> Result<(), InstallError> {
        if self.failed {
            return Err(InstallError::Failed);
        }
        if !self.is_complete() {
            return Err(InstallError::Incomplete { found: self.total.chunks });
        }
        // Each chunk's checksum covers its snapshot and its number, so a stream that has come to its end is whole.
        let sums = (self.total.bytes, self.total.checksum());
        if !self.manifest.is_streamed && sums != (self.manifest.bytes, self.manifest.checksum) {
            // Nothing of it can be used.
            partial::discard(self.partial.path())?;
            return Err(InstallError::Mismatch);
        }
        let last = self.close_file()?;
        let files = (0..self.partial.files.len()).map(|number| self.partial.file(number));
        let files = files.chain(last).collect();
        let (partition, generation) = (self.partition, self.generation);
        let directory = self.partial.path().to_owned();
        let ingestion = Ingestion { partition, generation, directory: directory.clone(), files };
        ingest(&self.database, ingestion)?;
        if let Err(error) = partial::discard(&directory) {
            tracing::warn!(directory = %directory.display(), %error, "cannot delete incoming files");
        }
        Ok(())
    }
}
