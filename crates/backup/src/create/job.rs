//! One worker of a backup that several processes share.
//!
//! The first worker creates an attempt, which names the cut. Each worker reads its part at that cut,
//! stores the part's manifest and exits. The worker that finds all parts merges them.
//!
//! A worker that loses the cut creates the next attempt. Parts of earlier attempts are then read
//! again by the workers that are still running. A backup never has parts of different attempts.
//!
//! A part's file stays until the backup exists, even if it is unusable: it shows that the part's worker may have exited. So
//! once all workers have succeeded, the last of them has found all parts, and has created the backup.

pub(crate) mod files;

use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::Manifest;
use kvapi::moment::utc;
use tokio::time::sleep;

use super::cut::CutKeeper;
use super::destination::Destination;
use super::pass::Pass;
use super::restarts::Restarts;
use super::writer::Writer;
use super::{Consistency, Created, Finished};
use crate::catalog::Backup;
use crate::health::Health;
use crate::inventory::Inventory;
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
    /// What all workers must agree on. The worker that takes the cut may take a stronger one.
    pub consistency: Consistency,
    pub destination: &'a Arc<Destination>,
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
            let is_over = is_done || self.age_ms(listing.modified_ms()) > ABANDONED_AFTER_MS;
            if self.name.is_some() || !is_over {
                return Ok(attempt);
            }
        }
        let parts = self.pass.part.count;
        let consistency = self.consistency;
        let round = rand::random();
        let needs_cut = false;
        let first = Attempt {
            number,
            round,
            token: 0,
            parts,
            consistency,
            needs_cut,
            began_ms: 0,
            has_cluster_time: false,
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
        let attempt = Attempt {
            token: rand::random(),
            began_ms: self.pass.clock.now_ms(),
            has_cluster_time: true,
            cut: None,
            ..attempt
        };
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
        let mut restarts =
            Restarts::new(self.pass.source.nodes(), self.destination.observer.as_ref());
        let mut abandoned = Vec::new();
        let mut waiting_since = Instant::now();
        let mut cut_wait = CUT_WAIT;
        // The parts whose stored results are unusable.
        let mut damaged = Vec::new();

        loop {
            // In this order, because the parts are deleted once the backup exists.
            let (listing, current) = files.current().await?;
            if let Some(name) = files.read_done(&attempt).await? {
                return self
                    .finished_by_other(name, listing.find(&attempt.done()).map(|it| it.modified_ms))
                    .await;
            }

            // Follow a worker that has started a new round, so that the parts are not divided between two rounds.
            if let Some(current) = current.filter(|it| *it != attempt) {
                attempt = current;
                damaged.clear();
                continue;
            }

            self.check_options(&attempt)?;
            let next = Attempt { number: attempt.number + 1, ..attempt.clone() };
            let Some(cut) = &attempt.cut else {
                if waiting_since.elapsed() >= cut_wait {
                    attempt = self.start(files, next, cuts).await?;
                    waiting_since = Instant::now();
                    cut_wait *= 2;
                }
                sleep(POLL_INTERVAL).await;
                continue;
            };

            let read_at = cuts.adopt(cut.id.as_deref());
            let mut manifest = Manifest::new(String::new(), attempt.began_ms);
            manifest.cut = cut.kind;
            manifest.has_cluster_time = attempt.has_cluster_time;

            let Some(index) = damaged.pop().or_else(|| self.next_part(&attempt, &listing)) else {
                match self.finish(files, &attempt, &listing, manifest).await? {
                    Ok(finished) => return Ok(finished),
                    Err(parts) => damaged = parts,
                }

                // A worker that has created the backup deletes the parts.
                if files.read_done(&attempt).await?.is_none() {
                    restarts.record(&"a part lacks chunks, probably because of a prune")?;
                }
                continue;
            };

            if let Some(earlier) = listing.unmerged_parts().remove(&index) {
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
                    restarts.record_lost_cut(reason).await?;
                    abandoned = writer.abandon(manifest).await?;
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
        let unmerged = listing.unmerged_parts();
        (own..own + count).map(|index| index % count).find(|&index| {
            listing.find(&attempt.current_part(index)).is_none()
                && (index == own || unmerged.contains_key(&index))
        })
    }

    /// Creates the backup if all parts are complete. The inner error has the parts that must be read
    /// again.
    async fn finish(
        &self,
        files: &JobFiles,
        attempt: &Attempt,
        listing: &Listing,
        mut manifest: Manifest,
    ) -> Result<Result<Finished, Vec<usize>>, Error> {
        let destination = self.destination;
        let remaining = listing.remaining_parts(attempt);
        if !remaining.is_empty() {
            return Ok(Ok(Finished::Part { remaining, written: destination.written() }));
        }

        // A prune may have run while no worker held a lock.
        let inventory = Inventory::of(&destination.target).await?;
        let mut damaged = Vec::new();
        'parts: for index in 0..attempt.parts {
            for file in listing.starting_with(&attempt.current_part(index)) {
                if let Some(part) = files.read_part(file).await?
                    && Health::of(&destination.target, &part, &inventory).await?.is_intact()
                {
                    let part = Arc::unwrap_or_clone(part);
                    let pages =
                        manifest.append(part, destination.sizes, destination.target.naming());
                    destination.store(pages).await?;
                    continue 'parts;
                }
            }
            damaged.push(index);
        }
        drop(inventory);

        if !damaged.is_empty() {
            return Ok(Err(damaged));
        }

        destination.store(manifest.finish(destination.sizes, destination.target.naming())).await?;
        let created = destination.publish(manifest).await?;
        files.write_done(attempt, &created.name).await?;
        files.delete_parts(listing).await?;
        Ok(Ok(Finished::Backup(created)))
    }

    async fn finished_by_other(
        &self,
        name: String,
        done_ms: Option<u64>,
    ) -> Result<Finished, Error> {
        let Backup { name, manifest, .. } =
            Backup::open(&self.destination.target, name).await.map_err(|error| {
                let message = format!("the job has already finished, but {}", error.message);
                Error { message, ..error }.with_hint(NEW_JOB_HINT)
            })?;
        let message = format!("the job has already created {name} at {}", utc(manifest.ended_ms));
        if done_ms.is_some_and(|it| self.age_ms(it) > RERUN_WINDOW_MS) {
            return Err(Error::conflict(message).with_hint(NEW_JOB_HINT));
        }
        self.destination.observer.note(&message);
        Ok(Finished::Backup(Created { name, manifest, written: self.destination.written() }))
    }

    fn age_ms(&self, modified_ms: u64) -> u64 {
        self.destination.target_clock.now_ms().saturating_sub(modified_ms)
    }
}
