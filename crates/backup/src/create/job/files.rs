//! The files in the target through which the workers of a job coordinate.
//!
//! | Name after `JOB.` | Contents |
//! |---|---|
//! | `attempt.NUMBER` | An [`Attempt`]. The highest number is current |
//! | `part.ROUND.INDEX.TOKEN.CHECKSUM` | The manifest of one part, read in the attempt with that token |
//! | `alive.INDEX` | Nothing. Rewritten while the worker runs |
//! | `done.ROUND` | The name of the backup |

use std::collections::BTreeMap;
use std::sync::Arc;

use backup_format::layout::is_hex;
use backup_format::{CutKind, Manifest};
use bytes::Bytes;
use kvapi::history::ClusterPin;
use serde::{Deserialize, Serialize};

use crate::part::COUNT_MAX;
use crate::target::{Atomicity, Target, TargetFile};
use crate::{Consistency, Error};

const JOBS: &str = "jobs";
/// A prune deletes the files of jobs after this long.
const RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// One try to read all parts at the same cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub number: u64,
    /// A random ID of the backup, which all of its attempts share.
    pub round: u64,
    /// A random ID of the attempt. If a target lets two workers create the same attempt, their
    /// parts differ in it.
    pub token: u64,
    pub parts: usize,
    pub consistency: Consistency,
    /// Whether an earlier attempt has shown that the backup needs a cut.
    pub needs_cut: bool,
    pub began_ms: u64,
    #[serde(default)]
    pub has_cluster_time: bool,
    /// `None` while the attempt's creator is taking the cut.
    pub cut: Option<TakenCut>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TakenCut {
    /// `None` if no cut is needed.
    pub id: Option<String>,
    pub kind: CutKind,
}

/// A job that has not created its backup yet.
#[derive(Debug, Serialize)]
pub struct UnfinishedJob {
    pub name: Option<String>,
    pub parts: usize,
    /// The parts that are not stored at the current cut, numbered from 1.
    pub remaining_parts: Vec<usize>,
    /// When a worker last wrote a file, in milliseconds since the Unix epoch.
    pub seen_ms: u64,
}

/// The files of one job.
pub(super) struct JobFiles {
    target: Target,
    job: String,
}

/// The files of a job at one time, sorted by their names, which lack `JOB.`.
#[derive(Default)]
pub(super) struct Listing(Vec<TargetFile>);

impl JobFiles {
    /// A cluster that has been recovered has other jobs than before.
    pub(super) fn new(target: &Target, history: ClusterPin, name: Option<&str>) -> Self {
        let history = history.to_string().replace('.', "-");
        Self { target: target.clone(), job: format!("{history}_{}", name.unwrap_or_default()) }
    }

    /// Lists the files, and reads the current attempt.
    pub(super) async fn current(&self) -> Result<(Listing, Option<Attempt>), Error> {
        let listing = listings(&self.target).await?.remove(&self.job).unwrap_or_default();
        let Some(file) = listing.starting_with("attempt.").last() else {
            return Ok((listing, None));
        };
        let path = self.path(&file.name);
        let Some(json) = self.target.read(&path).await? else { return Ok((listing, None)) };
        let attempt = serde_json::from_slice(&json).map_err(|error| {
            Error::other(format!("cannot parse {}/{path}: {error}", self.target))
                .with_hint("run all parts again with a new --job")
        })?;
        Ok((listing, Some(attempt)))
    }

    /// Creates an attempt. Returns false if another worker has created it first.
    pub(super) async fn claim(&self, attempt: &Attempt) -> Result<bool, Error> {
        self.target.create(&self.attempt_path(attempt), json(attempt), Atomicity::BestEffort).await
    }

    pub(super) async fn update(&self, attempt: &Attempt) -> Result<(), Error> {
        self.target.write(&self.attempt_path(attempt), json(attempt)).await
    }

    pub(super) async fn write_part(
        &self,
        attempt: &Attempt,
        index: usize,
        manifest: &Manifest,
    ) -> Result<(), Error> {
        let (checksum, bytes) = manifest.encode(self.target.naming());
        let name = format!("{}{checksum}", attempt.current_part(index));
        self.target.write(&self.path(&name), bytes.into()).await
    }

    /// Returns `None` if the file is missing, corrupt or unreadable.
    pub(super) async fn read_part(
        &self,
        file: &TargetFile,
    ) -> Result<Option<Arc<Manifest>>, Error> {
        let bytes = self.target.try_read(&self.path(&file.name)).await?.ok().flatten();
        Ok(bytes
            .and_then(|bytes| Manifest::decode(&file.name, &bytes, self.target.naming()).ok())
            .map(Arc::new))
    }

    pub(super) async fn write_alive(&self, index: usize) -> Result<(), Error> {
        self.target.write(&self.path(&format!("alive.{index}")), Bytes::new()).await
    }

    pub(super) async fn write_done(&self, attempt: &Attempt, backup: &str) -> Result<(), Error> {
        self.target.write(&self.path(&attempt.done()), backup.to_owned().into()).await
    }

    /// Returns the name of the backup, if the attempt's round has created one.
    pub(super) async fn read_done(&self, attempt: &Attempt) -> Result<Option<String>, Error> {
        let name = self.target.read(&self.path(&attempt.done())).await?;
        Ok(name.map(|name| String::from_utf8_lossy(&name).into_owned()))
    }

    pub(super) async fn delete_parts(&self, listing: &Listing) -> Result<(), Error> {
        self.target
            .delete_all(
                listing.starting_with("part.").iter().map(|it| self.path(&it.name)).collect(),
            )
            .await
    }

    fn attempt_path(&self, attempt: &Attempt) -> String {
        self.path(&format!("attempt.{:010}", attempt.number))
    }

    fn path(&self, name: &str) -> String {
        format!("{JOBS}/{}.{name}", self.job)
    }
}

impl Attempt {
    /// The name prefix of a part in this attempt.
    pub(super) fn current_part(&self, index: usize) -> String {
        format!("part.{:016x}.{index}.{:016x}.", self.round, self.token)
    }

    pub(super) fn done(&self) -> String {
        format!("done.{:016x}", self.round)
    }
}

impl Listing {
    /// Returns a file for each part that was stored, in any attempt of any round without a backup.
    pub(super) fn unmerged_parts(&self) -> BTreeMap<usize, &TargetFile> {
        let index = |file: &TargetFile| {
            let mut fields = file.name.split('.').skip(1);
            let is_merged = self.find(&format!("done.{}", fields.next()?)).is_some();
            fields.next().filter(|_| !is_merged)?.parse().ok()
        };
        self.starting_with("part.").iter().filter_map(|file| Some((index(file)?, file))).collect()
    }

    /// Returns the parts that the attempt lacks, numbered from 1.
    pub(super) fn remaining_parts(&self, attempt: &Attempt) -> Vec<usize> {
        let is_missing = |index: &usize| self.find(&attempt.current_part(*index)).is_none();
        (0..attempt.parts).filter(is_missing).map(|index| index + 1).collect()
    }

    pub(super) fn find(&self, prefix: &str) -> Option<&TargetFile> {
        self.starting_with(prefix).first()
    }

    /// Returns when any file was last written.
    pub(super) fn modified_ms(&self) -> u64 {
        self.0.iter().map(|file| file.modified_ms).max().unwrap_or(0)
    }

    pub(super) fn starting_with(&self, prefix: &str) -> &[TargetFile] {
        let rest = &self.0[self.0.partition_point(|file| file.name.as_str() < prefix)..];
        &rest[..rest.partition_point(|file| file.name.starts_with(prefix))]
    }
}

/// Lists the jobs that have not created their backups, whether or not a worker is running.
pub async fn unfinished_jobs(target: &Target) -> Result<Vec<UnfinishedJob>, Error> {
    let mut unfinished = Vec::new();
    for (job, listing) in listings(target).await? {
        let Some(file) = listing.starting_with("attempt.").last() else { continue };
        let json = target.try_read(&format!("{JOBS}/{job}.{}", file.name)).await?.ok().flatten();
        // A corrupt file must not hide the backups. The job's workers report it.
        let attempt = json.and_then(|json| serde_json::from_slice::<Attempt>(&json).ok());
        let is_unfinished =
            |it: &Attempt| it.parts <= COUNT_MAX && listing.find(&it.done()).is_none();
        if let Some(attempt) = attempt.filter(is_unfinished) {
            let name = job.split_once('_').map(|(_, name)| name).filter(|name| !name.is_empty());
            unfinished.push(UnfinishedJob {
                name: name.map(str::to_owned),
                parts: attempt.parts,
                remaining_parts: listing.remaining_parts(&attempt),
                seen_ms: listing.modified_ms(),
            });
        }
    }
    Ok(unfinished)
}

/// Deletes the files of idle jobs, and the old files of earlier rounds. No worker may be running.
pub(crate) async fn delete_old_jobs(target: &Target, now_ms: u64) -> Result<(), Error> {
    let is_old = |modified_ms| now_ms.saturating_sub(modified_ms) > RETENTION_MS;
    for (job, listing) in listings(target).await? {
        // Only a job without a name has several rounds.
        if job.ends_with('_') || is_old(listing.modified_ms()) {
            let old = listing.0.iter().filter(|it| is_old(it.modified_ms));
            target.delete_all(old.map(|it| format!("{JOBS}/{job}.{}", it.name)).collect()).await?;
        }
    }
    Ok(())
}

/// Lists the files of each job. Other files are ignored.
async fn listings(target: &Target) -> Result<BTreeMap<String, Listing>, Error> {
    let mut files = target.list(JOBS).await?;
    let mut listings = BTreeMap::<String, Listing>::new();
    files.sort_by(|one, other| one.name.cmp(&other.name));
    for file in files {
        if let Some((job, name)) =
            file.name.split_once('.').filter(|(job, name)| is_job_file(job, name))
        {
            listings
                .entry(job.to_owned())
                .or_default()
                .0
                .push(TargetFile { name: name.to_owned(), ..file });
        }
    }
    Ok(listings)
}

fn is_job_file(job: &str, name: &str) -> bool {
    let has_cluster_id = job.get(..36).is_some_and(|it| is_hex(&it.replace('-', ""), 32));
    let mut fields = name.split('.');
    has_cluster_id
        && matches!(fields.next(), Some("attempt" | "part" | "alive" | "done"))
        && fields.all(|it| is_hex(it, it.len()))
}

fn json(attempt: &Attempt) -> Bytes {
    serde_json::to_vec(attempt).expect("an attempt has only strings and numbers").into()
}
