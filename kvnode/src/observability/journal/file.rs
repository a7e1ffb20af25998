//! Saves the journal in the data directory, as JSON Lines.
//!
//! The file is outside the store, so that a write stall is recorded too. Appends are not synced: other nodes have the
//! same entries.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use kvcore::Level;
use migration::since::at_level;
use storage::DataDirectory;

use super::{Cursor, Entry, Journal};

const NAME: &str = "EVENTS";
/// The file is rewritten after this many appended lines, which drops the entries that the journal has dropped.
const APPENDED_MAX: usize = 2000;
/// More than a full journal takes.
const READ_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug)]
pub(crate) struct JournalFile {
    path: PathBuf,
    /// Keeps `path` valid.
    _directory: DataDirectory,
    journal: Journal,
    saved: Cursor,
    /// `None` if the file may end in a partial line.
    appended: Option<usize>,
}

impl JournalFile {
    /// Adds the saved entries to `journal`. Damaged lines are skipped.
    pub fn load(directory: &DataDirectory, journal: Journal) -> Self {
        let path = directory.join(NAME);
        if let Ok(file) = File::open(&path) {
            let lines =
                BufReader::new(file.take(READ_BYTES_MAX)).split(b'\n').map_while(Result::ok);
            journal.merge(
                lines.filter_map(|line| with_all_fields(|| serde_json::from_slice(&line).ok())),
            );
        }
        Self {
            path,
            _directory: directory.clone(),
            journal,
            saved: Cursor::default(),
            appended: None,
        }
    }

    /// Returns when [`JournalFile::save`] was last called, in Unix milliseconds.
    pub fn saved_at_ms(&self) -> Option<u64> {
        let modified = fs::metadata(&self.path).and_then(|it| it.modified()).ok()?;
        modified.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()
    }

    /// Writes the changes since the last successful call.
    pub fn save(&mut self) -> io::Result<()> {
        let appended = self.appended.take().filter(|it| *it < APPENDED_MAX);
        let page = self
            .journal
            .page_after(appended.map_or_else(Cursor::default, |_| self.saved), usize::MAX);
        let lines = encode(&page.entries)?;
        match appended {
            Some(_) if lines.is_empty() => {
                File::open(&self.path)?.set_modified(SystemTime::now())?
            }
            Some(_) => File::options().append(true).open(&self.path)?.write_all(&lines)?,
            None => self.replace(&lines)?,
        }
        (self.saved, self.appended) =
            (page.next, Some(appended.map_or(0, |it| it + page.entries.len())));
        Ok(())
    }

    fn replace(&self, lines: &[u8]) -> io::Result<()> {
        let unfinished = self.path.with_extension("tmp");
        let mut file = File::create(&unfinished)?;
        let replaced = file
            .write_all(lines)
            .and_then(|()| file.sync_data())
            .and_then(|()| fs::rename(&unfinished, &self.path));
        // A partial file would take the last space of a full disk.
        replaced.inspect_err(|_| drop(fs::remove_file(&unfinished)))
    }
}

fn encode(entries: &[Entry]) -> io::Result<Vec<u8>> {
    let mut lines = Vec::new();
    for entry in entries {
        with_all_fields(|| serde_json::to_writer(&mut lines, entry))?;
        lines.push(b'\n');
    }
    Ok(lines)
}

/// The file needs no feature level, because earlier releases ignore unknown fields.
fn with_all_fields<T>(work: impl FnOnce() -> T) -> T {
    at_level(Level::NEWEST.get(), work).0
}
