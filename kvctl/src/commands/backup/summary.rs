//! What the backup commands print about backups and unfinished work.

use backup::{LockInfo, UnfinishedJob};
use backup_format::{ContentDigest, CutKind, Manifest};
use serde::Serialize;

use crate::output::{self, utc};

/// A backup as shown in the output.
#[derive(Debug, Serialize)]
pub struct BackupSummary {
    name: String,
    cluster: String,
    began_ms: u64,
    ended_ms: u64,
    #[serde(flatten)]
    content: ContentDigest,
    cut: CutKind,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    may_split_transactions: bool,
    /// Bytes written by this backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    written: Option<u64>,
    /// Partitions that may lack the newest writes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stale_partitions: Vec<u32>,
    /// Partitions whose keys are missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_partitions: Vec<u32>,
}

impl BackupSummary {
    pub fn new(name: String, manifest: &Manifest, written: Option<u64>) -> Self {
        Self {
            name,
            cluster: manifest.cluster.clone(),
            began_ms: manifest.began_ms,
            ended_ms: manifest.ended_ms,
            content: manifest.content,
            cut: manifest.cut,
            may_split_transactions: manifest.may_split_transactions,
            written,
            stale_partitions: manifest.stale_partitions(),
            missing_partitions: manifest.missing_partitions.clone(),
        }
    }
}

/// A backup that cannot be fully restored.
#[derive(Debug, Serialize)]
pub struct Damaged {
    pub name: String,
    pub reason: String,
}

pub fn report_unfinished_job(job: &UnfinishedJob) {
    let name = job.name.as_ref().map_or("a job".to_owned(), |name| format!("job {name}"));
    let remaining: Vec<_> = job.remaining_parts.iter().map(usize::to_string).collect();
    let state = match &remaining[..] {
        [] => "lacks only its manifest".to_owned(),
        [part] => format!("lacks part {part} of {}", job.parts),
        parts => format!("lacks parts {} of {}", parts.join(", "), job.parts),
    };
    output::note(&format!("unfinished: {name} {state}, last active at {}", utc(job.seen_ms)));
}

/// Reports a lock whose holder is still running or was killed. Unfinished work cannot be restored.
pub fn report_unfinished(lock: &LockInfo) {
    let what = lock.work.describe();
    let began = utc(lock.began_ms);
    let seen = utc(lock.seen_ms);
    output::note(&format!("unfinished: {what} since {began}, last active at {seen}"));
}
