//! Damaged chunks. A command that finds one marks it in the target, so that all other commands know.

use std::collections::HashSet;
use std::fmt;

use backup_format::ChunkId;
use backup_format::layout::chunk_path;
use bytes::Bytes;

use crate::Error;
use crate::target::Target;

/// The directory of the marks: empty files that are named after their chunks.
const MARKS: &str = "damaged";

/// A missing, corrupt or unreadable chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub chunk: ChunkId,
    /// What is wrong with the file, or `None` if it is missing.
    pub defect: Option<String>,
    /// Whether this user only lacks the permission to read the file.
    pub is_denied: bool,
}

/// Consecutive ranges that cannot be read.
#[derive(Debug)]
pub struct Loss {
    pub damage: Damage,
    pub ranges: usize,
    pub records: u64,
}

/// The chunks that were corrupt or unreadable when they were last read.
#[derive(Debug, Default)]
pub struct Marks(pub HashSet<ChunkId>);

impl Damage {
    /// Listings already show a missing chunk.
    pub(crate) fn needs_mark(&self) -> bool {
        self.defect.is_some() && !self.is_denied
    }

    /// Marks the chunk if necessary, unless the target is read-only.
    pub(crate) async fn marked(self, target: &Target) -> Self {
        if self.needs_mark() {
            let _ = mark(target, self.chunk).await;
        }
        self
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{}: {}",
            chunk_path(self.chunk),
            self.defect.as_deref().unwrap_or("the chunk is missing")
        )
    }
}

impl From<Loss> for Error {
    fn from(Loss { damage, records, .. }: Loss) -> Self {
        if damage.is_denied {
            return Self::damaged(damage.to_string(), "check this user's permissions");
        }

        let message = format!("the backup is damaged ({records} records affected): {damage}");
        Self::damaged(message, "find an intact backup with `kvctl backup verify`")
    }
}

impl Marks {
    pub async fn of(target: &Target) -> Result<Self, Error> {
        Ok(Self(
            target
                .list(MARKS)
                .await?
                .iter()
                .filter(|it| it.bytes == 0)
                .filter_map(|it| it.name.parse().ok())
                .collect(),
        ))
    }

    /// Identifies the set of marks.
    pub fn checksum(&self) -> u64 {
        self.0.iter().fold(0, |all, id| all ^ id.fingerprint())
    }
}

pub async fn mark(target: &Target, chunk: ChunkId) -> Result<(), Error> {
    target.write(&mark_path(chunk), Bytes::new()).await
}

/// Deletes the marks of chunks that are intact again, or gone.
pub async fn unmark(target: &Target, chunks: Vec<ChunkId>) -> Result<(), Error> {
    target.delete_all(chunks.into_iter().map(mark_path).collect()).await
}

fn mark_path(chunk: ChunkId) -> String {
    format!("{MARKS}/{chunk}")
}
