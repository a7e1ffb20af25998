//! Writes the lines of an export to a file or to stdout.

use std::path::Path;

use bytes::Bytes;
use kvapi::claim::is_marker;
use placement::{PartitionBits, key_hash};

use super::Line;
use super::output_file::OutputFile;
use crate::exit::Failure;
use crate::output;
use crate::progress::Progress;

const BUFFER_BYTES: usize = 64 << 10;

pub struct Sink {
    /// `None` for stdout.
    file: Option<OutputFile>,
    progress: Option<(PartitionBits, Progress)>,
    buffer: Vec<u8>,
    count: u64,
}

impl Sink {
    pub fn stdout() -> Result<Self, Failure> {
        output::make_stdout_private()?;
        Ok(Self { file: None, progress: None, buffer: Vec::new(), count: 0 })
    }

    pub fn file(file: OutputFile, bits: PartitionBits) -> Self {
        let progress = Some((bits, Progress::new(bits.count(), "partitions exported")));
        Self { file: Some(file), progress, buffer: Vec::new(), count: 0 }
    }

    /// Returns the last key that an interrupted export has written.
    pub fn resumed_after(&self) -> Option<Bytes> {
        self.file.as_ref()?.resumed_after.clone()
    }

    /// Returns the ID of the cut that all lines so far are from.
    pub fn cut(&self) -> Option<String> {
        self.file.as_ref()?.cut()
    }

    /// Records which cut the following lines are from.
    pub fn set_cut(&self, cut: Option<&str>) -> Result<(), Failure> {
        self.file.as_ref().map_or(Ok(()), |file| file.set_cut(cut))
    }

    /// Returns the file that a later run would resume.
    pub fn unfinished_path(&self) -> Option<&Path> {
        self.file.as_ref()?.unfinished_path()
    }

    pub async fn add(&mut self, key: &[u8], line: &Line) -> Result<(), Failure> {
        if is_marker(key) {
            output::note(
                "warning: a restore or mirror is still filling this cluster, so keys may be missing",
            );
            return Ok(());
        }
        if let Some((bits, progress)) = &self.progress {
            progress.set(bits.partition_of(key_hash(key)).get());
        }

        serde_json::to_writer(&mut self.buffer, line).expect("a line has only strings and numbers");
        self.buffer.push(b'\n');
        self.count += 1;
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    pub async fn finish(&mut self) -> Result<(), Failure> {
        self.flush().await?;
        self.progress = None;

        let Some(file) = &self.file else { return Ok(()) };
        let path = file.finish()?;
        let keys = output::count(self.count, "key");
        let earlier =
            if file.resumed_after.is_some() { ", after those of the earlier attempt" } else { "" };
        output::note(&format!("{keys} exported to {}{earlier}", path.display()));

        self.file = None;
        Ok(())
    }

    /// Returns whether a later run can resume the export. Otherwise no unfinished file remains.
    pub fn close(self) -> bool {
        let is_resumable = self.unfinished_path().is_some();
        if let Some(file) = self.file.filter(|_| !is_resumable) {
            file.discard();
        }
        is_resumable
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        let lines = std::mem::take(&mut self.buffer);
        match &mut self.file {
            Some(file) => file.append(&lines),
            // A full pipe must not block the handling of signals, or the renewal of the cut.
            None => tokio::task::spawn_blocking(move || output::raw(&lines))
                .await
                .expect("printing does not panic"),
        }
    }
}
