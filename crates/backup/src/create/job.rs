//! One worker of a backup that several processes share.
//!
//! The first worker creates an attempt, which names the cut. Each worker reads its part at that cut,
//! stores the part's manifest and exits. The worker that finds all parts merges them.
//!
//! A worker that loses the cut creates the next attempt. Parts of earlier attempts are then read
//! again by the workers that are still running. A backup never has parts of different attempts.

pub(crate) mod files;

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::Manifest;
use kvapi::moment::{now_ms, utc};
use tokio::time::sleep;

use super::cut::CutKeeper;
use super::pass::Pass;
use super::writer::{Destination, Writer};
use super::{Consistency, Created, Finished, note_restart, publish};
use crate::catalog::{Chunks, find};
use crate::lock::Lock;
use crate::source::ReadError;
use crate::{Error, Part};

use files::{Attempt, JobFiles, Listing, TakenCut};

/// How often a worker shows that the job is running.
const ALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// A job without a name is abandoned if none of its workers has run for this long.
const ABANDONED_AFTER_MS: u64 = 15 * 60 * 1000;
/// For this long after a named job has finished, its workers can be run again and succeed. Later,
/// the name has probably been reused by mistake, and success would hide that there is no new backup.
const RERUN_WINDOW_MS: u64 = 60 * 60 * 1000;
/// How long to wait for another worker's cut before taking over. It doubles with each takeover.
const CUT_WAIT: Duration = Duration::from_secs(30);
const NEW_JOB_HINT: &str = "use a new --job for each backup";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Worker<'a> {
    /// Describes this worker's own part.
    pub pass: Pass,
    pub name: Option<&'a str>,
    pub consistency: Consistency,
    pub destination: &'a Arc<Destination>,
    pub lock: &'a Lock,
}

impl Worker<'_> {
    /// Backs up this worker's part, and creates the backup if all other parts are complete.
    pub(super) async fn run(&self, cuts: &mut CutKeeper) -> Result<Finished, Error> {
        let history = self.pass.source.client.pinned().ok_or_else(|| {
            Error::invalid("--part needs nodes that report their cluster's ID")
                .with_hint("upgrade the nodes, or omit --part")
        })?;
        let files = JobFiles::new(&self.destination.target, history, self.name);
        let attempt = self.join(&files, cuts).await?;
        let stay_alive = async {
            loop {
                if let Err(error) = files.write_alive(self.pass.part.index).await {
                    self.destination.observer.note(&error.message);
                }
                sleep(ALIVE_INTERVAL).await;
            }
        };
        tokio::select! {
            finished = Box::pin(self.work(&files, attempt, cuts)) => finished,
            never = stay_alive => never,
        }
    }

    /// Returns the job's current attempt, or starts a new round.
    async fn join(&self, files: &JobFiles, cuts: &mut CutKeeper) -> Result<Attempt, Error> {
        let (listing, current) = files.current().await?;
        let number = current.as_ref().map_or(1, |attempt| attempt.number + 1);
        if let Some(attempt) = current {
            let is_done = files.read_done(&attempt).await?.is_some();
            let is_over = is_done || listing.idle_ms() > ABANDONED_AFTER_MS;
            if self.name.is_some() || !is_over {
                return Ok(attempt);
            }
        }
        let (parts, consistency) = (self.pass.part.count, self.consistency);
        let (round, needs_cut) = (rand::random(), false);
        let first = Attempt {
            number,
            round,
            token: 0,
            parts,
            consistency,
            needs_cut,
            began_ms: 0,
            cut: None,
        };
        self.start(files, first, cuts).await
    }

    /// Creates an attempt and takes its cut. If another worker is faster, returns that worker's
    /// attempt instead. Only one worker takes a cut, because nodes keep only a few.
    async fn start(
        &self,
        files: &JobFiles,
        attempt: Attempt,
        cuts: &mut CutKeeper,
    ) -> Result<Attempt, Error> {
        // The time precedes the cut, which has every write that was acknowledged by then.
        let attempt = Attempt { token: rand::random(), began_ms: now_ms(), cut: None, ..attempt };
        if !files.claim(&attempt).await? {
            let current = files.current().await?.1;
            return current.ok_or_else(|| Error::other("the job's files have been deleted"));
        }
        if attempt.needs_cut {
            cuts.require();
        }
        let (read_at, kind) = cuts.take().await?;
        let cut = Some(TakenCut { id: read_at.cut().map(str::to_owned), kind });
        let attempt = Attempt { cut, ..attempt };
        files.update(&attempt).await?;
        Ok(attempt)
    }

    async fn work(
        &self,
        files: &JobFiles,
        mut attempt: Attempt,
        cuts: &mut CutKeeper,
    ) -> Result<Finished, Error> {
        let (mut restarts, mut abandoned) = (0, Vec::new());
        let (mut waiting_since, mut cut_wait) = (Instant::now(), CUT_WAIT);
        // A part whose stored result is unusable.
        let mut damaged = None;
        loop {
            // In this order, because the parts are deleted once the backup exists.
            let (listing, current) = files.current().await?;
            if let Some(name) = files.read_done(&attempt).await? {
                return self.finished_by_other(&name).await;
            }
            attempt = current.filter(|it| it.round == attempt.round).unwrap_or(attempt);
            self.check_options(&attempt)?;
            let next = Attempt { number: attempt.number + 1, ..attempt.clone() };
            let Some(cut) = &attempt.cut else {
                if waiting_since.elapsed() >= cut_wait {
                    attempt = self.start(files, next, cuts).await?;
                    (waiting_since, cut_wait) = (Instant::now(), 2 * cut_wait);
                }
                sleep(POLL_INTERVAL).await;
                continue;
            };
            let read_at = cuts.adopt(cut.id.as_deref());
            let mut manifest = Manifest::new(String::new(), attempt.began_ms);
            manifest.cut = cut.kind;
            let Some(index) = damaged.take().or_else(|| self.next_part(&attempt, &listing)) else {
                match self.finish(files, &attempt, &listing, manifest).await? {
                    Ok(finished) => return Ok(finished),
                    Err(index) => damaged = Some(index),
                }
                // A worker that has created the backup deletes the parts.
                if files.read_done(&attempt).await?.is_none() {
                    let reason = "a part lacks chunks, probably because of a prune";
                    note_restart(&reason, &mut restarts, self.destination.observer.as_ref())?;
                    abandoned.clear();
                }
                continue;
            };
            if let Some(earlier) = listing.find(&attempt.any_part(index)) {
                abandoned.extend(files.read_part(earlier).await?);
            }
            let part = Part { index, ..self.pass.part };
            let pass = Pass { source: self.pass.source.at(read_at), part, ..self.pass.clone() };
            let bases = std::mem::take(&mut abandoned);
            let writer = Writer::new(self.destination, bases, pass.concurrency);
            match pass.run(&mut manifest, &writer).await {
                Ok(()) => files.write_part(&attempt, index, &manifest).await?,
                Err(ReadError::Partition(error) | ReadError::Any(error)) => return Err(error),
                Err(ReadError::NoCut(_)) if files.read_done(&attempt).await?.is_some() => {}
                Err(ReadError::NoCut(reason)) => {
                    note_restart(&reason, &mut restarts, self.destination.observer.as_ref())?;
                    abandoned = writer.abandon().await?;
                    attempt = self.start(files, Attempt { needs_cut: true, ..next }, cuts).await?;
                    waiting_since = Instant::now();
                }
            }
        }
    }

    fn check_options(&self, attempt: &Attempt) -> Result<(), Error> {
        let message = if attempt.parts != self.pass.part.count {
            format!("the job has {} parts, not {}", attempt.parts, self.pass.part.count)
        } else if attempt.consistency != self.consistency {
            "the job was started with other consistency flags".to_owned()
        } else {
            return Ok(());
        };
        Err(Error::conflict(message)
            .with_hint("pass the same flags to all workers, or start a new job with another --job"))
    }

    /// Returns this worker's own part if it is missing. Otherwise returns a part that only an
    /// earlier attempt has, because its worker may have exited.
    fn next_part(&self, attempt: &Attempt, listing: &Listing) -> Option<usize> {
        let Part { index: own, count } = self.pass.part;
        (own..own + count).map(|index| index % count).find(|&index| {
            listing.find(&attempt.current_part(index)).is_none()
                && (index == own || listing.find(&attempt.any_part(index)).is_some())
        })
    }

    /// Creates the backup if all parts are complete. The inner error is a part that must be read
    /// again.
    async fn finish(
        &self,
        files: &JobFiles,
        attempt: &Attempt,
        listing: &Listing,
        mut manifest: Manifest,
    ) -> Result<Result<Finished, usize>, Error> {
        let (target, written) = (&self.destination.target, self.destination.written());
        let part = |index| listing.find(&attempt.current_part(index));
        let remaining = listing.remaining_parts(attempt);
        if !remaining.is_empty() {
            return Ok(Ok(Finished::Part { remaining, written }));
        }
        // A prune may have run while no worker held a lock.
        let chunks = Chunks::of(target).await?;
        for (index, file) in (0..attempt.parts).filter_map(|index| Some((index, part(index)?))) {
            match files.read_part(file).await?.filter(|part| chunks.missing(part) == 0) {
                Some(part) => manifest.append(part),
                None => {
                    files.delete(listing, &attempt.any_part(index)).await?;
                    return Ok(Err(index));
                }
            }
        }
        let name = publish(target, self.lock, &manifest).await?;
        files.write_done(attempt, &name).await?;
        files.delete(listing, &attempt.all_parts()).await?;
        Ok(Ok(Finished::Backup(Box::new(Created { name, manifest, written }))))
    }

    async fn finished_by_other(&self, name: &str) -> Result<Finished, Error> {
        let (name, manifest) =
            find(&self.destination.target, Some(name)).await.map_err(|error| {
                let message = format!("the job has already finished, but {}", error.message);
                Error { message, ..error }.with_hint(NEW_JOB_HINT)
            })?;
        let message = format!("the job has already created {name} at {}", utc(manifest.ended_ms));
        if now_ms().saturating_sub(manifest.ended_ms) > RERUN_WINDOW_MS {
            return Err(Error::conflict(message).with_hint(NEW_JOB_HINT));
        }
        self.destination.observer.note(&message);
        let written = self.destination.written();
        Ok(Finished::Backup(Box::new(Created { name, manifest, written })))
    }
}
