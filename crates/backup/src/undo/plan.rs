//! The plan file: JSON Lines with a header, the changes, an end mark, and a journal that grows while the plan is applied.
//!
//! An operator may delete the lines of changes that are not wanted.

use std::fmt::Display;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvapi::Client;
use kvapi::batch::{ATOMIC_BYTES_MAX, BATCH_OPS_MAX};
use serde::{Deserialize, Serialize};

use super::change::{Change, text_or_base64};
use super::preview::Preview;
use crate::Error;

const FORMAT: u32 = 1;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// An allowance for each operation's metadata in a transaction.
const OPERATION_BYTES: usize = 64;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Line {
    Undo {
        format: u32,
        /// The cluster and history whose versions the changes name.
        cluster: Option<String>,
    },
    Change(Change),
    /// A key that is left alone because it has a newer write.
    Conflict(#[serde(with = "text_or_base64")] Bytes),
    End,
    Journal(Vec<(usize, Status)>),
}

/// How far a change has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Planned,
    /// The write may have been applied.
    Sent,
    /// With the key's new version, if it has one and that is known.
    Applied(Option<u64>),
    /// Someone else has made the same change, or the value has expired.
    Unneeded,
    Conflict,
}

/// A plan that is being written. Its file is deleted unless [`PlanWriter::finish`] succeeds.
#[derive(Debug)]
pub struct PlanWriter {
    path: PathBuf,
    file: BufWriter<File>,
    count: usize,
    is_finished: bool,
}

/// A valid plan file, locked against other processes.
#[derive(Debug)]
pub struct Plan {
    path: PathBuf,
    file: File,
    /// Where the last valid line ends, without its line break.
    length: u64,
    /// Sorted by ID.
    statuses: Vec<(usize, Status)>,
}

impl Status {
    pub(super) fn is_pending(self) -> bool {
        matches!(self, Self::Planned | Self::Sent)
    }
}

impl PlanWriter {
    /// Creates a new file, which is private because it will hold values. The client must be pinned.
    pub fn create(path: &Path, client: &Client) -> Result<Self, Error> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(|error| {
            Error::invalid(format!("cannot create {}: {error}", path.display()))
                .with_hint("name a new file with --plan, or use a saved plan with --apply")
        })?;
        let mut writer = Self {
            path: path.to_owned(),
            file: BufWriter::new(file),
            count: 0,
            is_finished: false,
        };
        writer.write(&Line::Undo {
            format: FORMAT,
            cluster: client.pinned().map(|it| it.to_string()),
        })?;
        Ok(writer)
    }

    pub(super) fn add(&mut self, change: Change) -> Result<(), Error> {
        self.count += 1;
        self.write(&Line::Change(Change { id: self.count - 1, ..change }))
    }

    pub(super) fn add_conflict(&mut self, key: Bytes) -> Result<(), Error> {
        self.write(&Line::Conflict(key))
    }

    pub fn finish(mut self) -> Result<(), Error> {
        self.write(&Line::End)?;
        self.file
            .flush()
            .and_then(|()| self.file.get_ref().sync_all())
            .map_err(|error| write_error(&self.path, &error))?;
        self.is_finished = true;
        Ok(())
    }

    fn write(&mut self, line: &Line) -> Result<(), Error> {
        self.file.write_all(&encode(line)).map_err(|error| write_error(&self.path, &error))
    }
}

impl Drop for PlanWriter {
    fn drop(&mut self) {
        if !self.is_finished {
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Plan {
    /// Reads and checks a whole plan, which must be for the pinned client's cluster.
    pub fn open(path: &Path, client: &Client) -> Result<Self, Error> {
        let invalid = |reason: &dyn Display| invalid(path, reason);
        let file =
            File::options().read(true).write(true).open(path).map_err(|error| invalid(&error))?;
        if !file.metadata().is_ok_and(|it| it.is_file()) {
            return Err(invalid(&"it must be a regular file"));
        }
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err(Error::conflict(format!("another undo is using {}", path.display())));
        }
        let (mut plan, mut lines) = (
            Self { path: path.to_owned(), file, length: 0, statuses: Vec::new() },
            Lines::open(path)?,
        );
        match lines.next() {
            Some(Ok(Line::Undo { format: FORMAT, cluster }))
                if cluster == client.pinned().map(|it| it.to_string()) => {}
            Some(Ok(Line::Undo { format: FORMAT, .. })) => {
                let message = format!(
                    "{} was made for another cluster, or before a recovery",
                    path.display()
                );
                return Err(Error::conflict(message).with_hint("check --endpoints"));
            }
            Some(Ok(Line::Undo { format, .. })) => {
                return Err(invalid(&format!("format {format} needs a newer kvctl")));
            }
            _ => return Err(invalid(&"it does not start like a file of `kvctl undo`")),
        }
        while let Some(line) = lines.next() {
            match line? {
                Line::Change(Change { id, before, after, .. })
                    if !lines.has_ended
                        && plan.statuses.last().is_none_or(|(last, _)| *last < id)
                        && (before.is_some() || after.is_some()) =>
                {
                    plan.statuses.push((id, Status::Planned));
                }
                Line::Journal(statuses) if lines.has_ended => plan.update(&statuses),
                Line::Conflict(_) | Line::End => {}
                Line::Undo { .. } | Line::Change(_) | Line::Journal(_) => {
                    return Err(invalid(&format!("line {} is out of place", lines.number)));
                }
            }
        }
        plan.length = lines.length;
        if lines.has_ended {
            Ok(plan)
        } else {
            Err(invalid(&r#"it is truncated: the line "end" is missing"#))
        }
    }

    /// Returns the number of changes that are left.
    pub fn pending(&self) -> u64 {
        self.statuses.iter().filter(|(_, status)| status.is_pending()).count() as u64
    }

    /// Returns how many of the remaining changes an interrupted run may have applied.
    pub fn in_doubt(&self) -> u64 {
        self.statuses.iter().filter(|(_, status)| *status == Status::Sent).count() as u64
    }

    /// Describes the changes that are left.
    pub fn preview(&self) -> Result<Preview, Error> {
        let mut preview = Preview::default();
        for change in self.changes()? {
            Some(change?)
                .iter()
                .filter(|it| self.status(it).is_pending())
                .for_each(|it| preview.add(it));
        }
        Ok(preview)
    }

    /// Returns whether the plan fits in one transaction.
    pub fn is_atomic(&self) -> Result<bool, Error> {
        let bytes = || {
            self.changes()?
                .map(|it| Ok(it?.bytes() + OPERATION_BYTES))
                .sum::<Result<usize, Error>>()
        };
        Ok(self.statuses.len() <= BATCH_OPS_MAX && bytes()? <= ATOMIC_BYTES_MAX)
    }

    pub(super) fn changes(
        &self,
    ) -> Result<impl Iterator<Item = Result<Change, Error>> + use<>, Error> {
        Ok(Lines::open(&self.path)?
            .skip(1)
            .filter(|it| !matches!(it, Ok(Line::Conflict(_))))
            .map_while(|line| match line {
                Ok(Line::Change(change)) => Some(Ok(change)),
                Ok(Line::Undo { .. } | Line::Conflict(_) | Line::End | Line::Journal(_)) => None,
                Err(error) => Some(Err(error)),
            }))
    }

    pub(super) fn status(&self, change: &Change) -> Status {
        self.index_of(change.id).map_or(Status::Unneeded, |index| self.statuses[index].1)
    }

    /// Appends to the journal, durably.
    pub(super) fn record(&mut self, statuses: Vec<(usize, Status)>) -> Result<(), Error> {
        if statuses.is_empty() {
            return Ok(());
        }
        self.update(&statuses);
        // Rewrite the previous line break, which an editor may have removed.
        let (bytes, start) = ([b"\n", &encode(&Line::Journal(statuses))[..]].concat(), self.length);
        let written = self
            .file
            .set_len(start)
            .and_then(|()| self.file.write_all_at(&bytes, start))
            .and_then(|()| self.file.sync_data());
        self.length += bytes.len() as u64 - 1;
        written.map_err(|error| write_error(&self.path, &error))
    }

    fn update(&mut self, statuses: &[(usize, Status)]) {
        for &(id, status) in statuses {
            if let Some(index) = self.index_of(id) {
                self.statuses[index].1 = status;
            }
        }
    }

    fn index_of(&self, id: usize) -> Option<usize> {
        self.statuses.binary_search_by_key(&id, |(id, _)| *id).ok()
    }
}

struct Lines {
    path: PathBuf,
    file: BufReader<File>,
    number: u64,
    read_bytes: u64,
    /// Where the last valid line ends, without its line break.
    length: u64,
    has_ended: bool,
}

impl Lines {
    fn open(path: &Path) -> Result<Self, Error> {
        let file = BufReader::new(File::open(path).map_err(|error| invalid(path, &error))?);
        Ok(Self {
            path: path.to_owned(),
            file,
            number: 0,
            read_bytes: 0,
            length: 0,
            has_ended: false,
        })
    }
}

impl Iterator for Lines {
    type Item = Result<Line, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut text = Vec::new();
        while text.trim_ascii().is_empty() {
            text.clear();
            match self.file.read_until(b'\n', &mut text) {
                Ok(0) => return None,
                Ok(count) => {
                    (self.number, self.read_bytes) =
                        (self.number + 1, self.read_bytes + count as u64)
                }
                Err(error) => return Some(Err(invalid(&self.path, &error))),
            }
        }
        match serde_json::from_slice(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&text)) {
            Ok(line) => {
                self.has_ended |= matches!(line, Line::End);
                self.length = self.read_bytes - u64::from(text.ends_with(b"\n"));
                Some(Ok(line))
            }
            // A crash has torn the journal.
            Err(_) if self.has_ended && !text.ends_with(b"\n") => None,
            Err(error) => {
                let reason =
                    kvapi::words::shortened(&error.to_string().replace(" at line 1 ", " at "), 200);
                Some(Err(invalid(
                    &self.path,
                    &format!(
                        "line {}: {}",
                        self.number,
                        kvapi::words::printable(reason.as_bytes())
                    ),
                )))
            }
        }
    }
}

fn encode(line: &Line) -> Vec<u8> {
    let mut json = serde_json::to_vec(line).expect("a plan has only strings and numbers");
    json.push(b'\n');
    json
}

fn invalid(path: &Path, reason: &dyn Display) -> Error {
    Error::invalid(format!("cannot use the plan {}: {reason}", path.display()))
}

fn write_error(path: &Path, error: &io::Error) -> Error {
    Error::other(format!("cannot write {}: {error}", path.display()))
}
