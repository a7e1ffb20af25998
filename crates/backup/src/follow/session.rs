//! Continues a cluster's chain of change files, until another follower does or the cluster is replaced or recovered.

use std::time::{Duration, Instant};

use backup_format::changes::{History, PartitionProgress, Point, SpanStart};
use backup_format::{ChunkId, CutKind};
use kvapi::ErrorKind;
use kvapi::last_backup::{BackupReport, LAST_BACKUP_PATH};

use super::bases::Bases;
use super::draft::Draft;
use super::full_reads::Need;
use super::schedule::LastRead;
use super::{Follower, Saved, sleep_until};
use crate::chain::Chain;
use crate::source::{Failures, ReadAt};
use crate::target::Atomicity;
use crate::tasks::run_blocking;
use crate::{Error, Source};

/// Enough for a read that shows that a cut is needed, a cut that is lost, and a read that shows that its partition is back.
const ATTEMPTS_MAX: usize = 4;
/// The interval is at least this many times as long as a cut holds writes.
const CUT_FACTOR: u32 = 20;
const CUT_TIMEOUT_PER_PARTITION: Duration = Duration::from_millis(4);
/// The change files are listed after this many points, to notice damage.
const LISTING_POINTS: u64 = 20;
/// A delay of a point by less than this is not a gap.
const DELAY_MAX: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A new base replaces the images of more than this many partitions, if they are also most partitions.
const IMAGES_MAX: usize = 4;

pub(super) enum Step {
    Saved(Box<Saved>),
    Continue,
    /// Another follower has continued the chain.
    Displaced,
    /// The cluster has been replaced or recovered.
    OtherHistory,
}

pub(super) struct Session {
    /// Pinned to the cluster and its history.
    source: Source,
    chain: Chain,
    history: History,
    last: Option<LastPoint>,
    /// The progress at the last point.
    saved: Vec<PartitionProgress>,
    draft: Draft,
    bases: Bases,
    reads: Vec<Option<LastRead>>,
    unavailable: Failures,
    needs_cut: bool,
    /// How long the last cuts have held writes. A single slow cut does not stretch the interval.
    holds: [Duration; 3],
    /// How long the last point took. A single stall must not make a standby wait longer.
    last_work: Duration,
    due: Instant,
}

struct LastPoint {
    point: Point,
    checksum: ChunkId,
    modified_ms: Option<u64>,
}

impl Session {
    /// A follower that was displaced first waits until the other follower has stopped.
    pub async fn open(follower: &Follower<'_>) -> Result<Self, Error> {
        let source = follower.source.clone().pin().await?;
        let pinned = source
            .client
            .pinned()
            .ok_or_else(|| Error::invalid("a continuous backup needs feature level 16"))?;
        let cluster = kvapi::history::History::new(pinned.cluster, None).to_string();
        let chain = Chain { target: follower.target.clone(), cluster };
        let (listing, newest) = super::standby::wait_for_turn(follower, &chain).await?;
        let (partitions, recoveries) =
            (source.partitions().await?.len(), pinned.recoveries.unwrap_or(0));
        let mut session = Self {
            history: History { recoveries, ..History::default() },
            last: None,
            saved: Vec::new(),
            draft: Draft::new(listing.next_number(), Vec::new()),
            bases: Bases::default(),
            reads: vec![None; partitions],
            unavailable: Failures::new(),
            needs_cut: follower.options.is_instant,
            holds: Default::default(),
            last_work: Duration::ZERO,
            due: Instant::now(),
            source,
            chain,
        };
        if let Some(file) = newest {
            let modified_ms =
                follower.target.modified_ms(&session.chain.path(file.point.number)).await?;
            session.saved = session.chain.progress(&file)?;
            session.last =
                Some(LastPoint { point: file.point, checksum: file.checksum, modified_ms });
        }
        match session
            .last
            .as_ref()
            .map(|it| &it.point)
            .filter(|it| it.history.recoveries == recoveries && session.saved.len() == partitions)
        {
            Some(last) => {
                (session.history, session.bases) =
                    (last.history, Bases::resume(&session.chain, last.base.clone()).await?);
                session.bases.check_files(&listing, follower.observer.as_ref());
                session.discard_draft();
            }
            None => session.start_history().await?,
        }
        Ok(session)
    }

    /// Returns to the last point. No partition is read before the next point, in case the target is down.
    pub fn discard_draft(&mut self) {
        self.draft = Draft::new(self.draft.number, self.saved.clone());
        self.reads.fill(None);
        self.due = self.due.min(Instant::now());
    }

    async fn start_history(&mut self) -> Result<(), Error> {
        self.history =
            History { first: self.draft.number, began_ms: self.now_ms().await?, ..self.history };
        (self.saved, self.bases) =
            (vec![PartitionProgress::default(); self.reads.len()], Bases::default());
        self.discard_draft();
        Ok(())
    }

    /// Waits for the next piece of work, and does it.
    pub async fn step(&mut self, follower: &mut Follower<'_>) -> Result<Step, Error> {
        let next = self.reads.iter().flatten().map(|it| it.due()).fold(self.due, Instant::min);
        tokio::select! {
            biased;
            finished = follower.full_reads.finished() => match finished {
                Ok(images) => {
                    images.into_iter().for_each(|it| self.draft.add_image(it));
                    self.due = Instant::now();
                }
                Err(error) if follower.options.is_once => return Err(error),
                Err(error) => follower.observer.note(&format!("warning: retrying later: {error}")),
            },
            () = sleep_until(next) => {}
        }
        let now = Instant::now();
        if now < self.due {
            let hot =
                (0..).zip(&self.reads).filter(|(_, it)| it.is_some_and(|it| it.is_nearly_due(now)));
            self.read(&hot.map(|it| it.0).collect::<Vec<_>>(), ReadAt::Now).await?;
            return Ok(Step::Continue);
        }
        let (found, pinned) =
            (follower.source.client.pin().await?.pinned(), self.source.client.pinned());
        if found.zip(pinned).is_some_and(|(found, pinned)| {
            found.cluster != pinned.cluster || found.recoveries > pinned.recoveries
        }) {
            follower.observer.note("warning: the cluster has been replaced or recovered");
            return Ok(Step::OtherHistory);
        }
        follower.target.check_encryption().await?;
        if !self.is_current(follower).await? {
            return Ok(Step::Displaced);
        }
        self.bases.refresh(&self.chain, follower.observer.as_ref()).await?;
        let point = self.read_point(follower).await?;
        if self.draft.has_diverged {
            follower.observer.note("warning: the cluster has lost writes that are backed up; earlier points still have them");
            follower.full_reads.cancel().await;
            return self.start_history().await.map(|()| Step::Continue);
        }
        let Some(saved) = self.save(point, now, follower).await? else {
            return Ok(Step::Displaced);
        };
        self.after_save(&saved.point, follower).await;
        Ok(Step::Saved(Box::new(saved)))
    }

    /// Returns whether the chain still ends at the last point.
    async fn is_current(&mut self, follower: &Follower<'_>) -> Result<bool, Error> {
        let (chain, number) = (&self.chain, self.draft.number);
        // After a stall, the next number may have been used and pruned.
        if number % LISTING_POINTS == 0 || self.due.elapsed() > DELAY_MAX {
            let listing = chain.list().await?;
            self.bases.check_files(&listing, follower.observer.as_ref());
            if listing.next_number() != number {
                return Ok(false);
            }
        }
        if let Some(last) = &self.last
            && chain.target.modified_ms(&chain.path(last.point.number)).await? != last.modified_ms
        {
            return Ok(false);
        }
        Ok(chain.target.modified_ms(&chain.path(number)).await?.is_none())
    }

    async fn read(&mut self, partitions: &[u32], at: ReadAt) -> Result<Failures, Error> {
        let (began, source) = (Instant::now(), self.source.at(at));
        let failures = self.draft.read(&source, &self.chain, partitions, &self.unavailable).await?;
        self.needs_cut |= self.draft.needs_cut;
        for partition in partitions {
            let (last, progress) =
                (&mut self.reads[*partition as usize], &self.draft.progress[*partition as usize]);
            let versions_max = self.draft.versions_max.get(partition).copied().unwrap_or(u32::MAX);
            *last = Some(LastRead::after(*last, began, progress.version, versions_max));
        }
        Ok(failures)
    }

    /// Reads all partitions, at a cut if that is needed and possible. Only the last attempt defines the point.
    async fn read_point(&mut self, follower: &mut Follower<'_>) -> Result<Point, Error> {
        // A move may have changed the replicas. The old ring mostly works too.
        let _ = self.source.client.refresh().await;
        let (all, mut point) = (Vec::from_iter(0..self.reads.len() as u32), Point::default());
        let mut may_cut =
            self.unavailable.is_empty() && self.draft.progress.iter().all(|it| it.cursor.is_some());
        let mut cut_errors = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            point.began_ms = self.now_ms().await?;
            let cut = if self.needs_cut && may_cut {
                self.take_cut(follower).await?.map_err(|it| cut_errors.push(it)).ok()
            } else {
                None
            };
            // The cut is older than this time, but a read without a cut is not.
            point.ended_ms = self.now_ms().await?;
            point.cut = cut.as_ref().map_or(CutKind::None, |it| it.1);
            let failures = self.read(&all, cut.map_or(ReadAt::Now, |it| it.0)).await?;
            follower.cuts.release().await;
            may_cut = failures.is_empty();
            point.stale_partitions = failures.keys().copied().collect();
            point.may_split_transactions =
                self.needs_cut && (point.cut == CutKind::None || !may_cut);
            if point.cut == CutKind::None {
                point.ended_ms = self.now_ms().await?;
                self.set_unavailable(failures, follower)?;
            }
            if !point.may_split_transactions || !self.unavailable.is_empty() {
                break;
            }
            if let [_, error] = &cut_errors[..] {
                follower.observer.note(&format!("warning: {error}"));
                break;
            }
        }
        // The clock is rounded down.
        point.ended_ms += 1;
        Ok(point)
    }

    fn set_unavailable(
        &mut self,
        failures: Failures,
        follower: &Follower<'_>,
    ) -> Result<(), Error> {
        if let Some(reason) =
            failures.values().next().filter(|_| failures.len() == self.reads.len())
        {
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("no partition can be read: {reason}"),
            )
            .with_hint("kvctl status"));
        }
        if let Some((partition, reason)) =
            failures.iter().find(|it| !self.unavailable.contains_key(it.0))
        {
            follower.observer.note(&format!(
                "warning: {} of {} partitions cannot be read; partition {partition}: {reason}",
                failures.len(),
                self.reads.len()
            ));
        }
        failures.keys().for_each(|it| self.reads[*it as usize] = None);
        self.unavailable = failures;
        Ok(())
    }

    async fn take_cut(
        &mut self,
        follower: &mut Follower<'_>,
    ) -> Result<Result<(ReadAt, CutKind), Error>, Error> {
        follower.cuts.require();
        // The other partitions must not wait long for one that has no leader.
        follower.cuts.set_timeout(
            self.source.client.deadline() + CUT_TIMEOUT_PER_PARTITION * self.reads.len() as u32,
        );
        match follower.cuts.take().await {
            Err(error) if error.kind == ErrorKind::Denied => Err(error),
            taken => {
                Ok(taken
                    .inspect(|_| self.holds = [self.holds[1], self.holds[2], follower.cuts.hold]))
            }
        }
    }

    /// Completes the point, and writes its change file. Returns `None` if another follower has written that file.
    async fn save(
        &mut self,
        mut point: Point,
        began: Instant,
        follower: &Follower<'_>,
    ) -> Result<Option<Saved>, Error> {
        // The clock may have stepped back.
        self.history.began_ms = self.history.began_ms.min(point.began_ms);
        let next = Draft::new(self.draft.number, Vec::new());
        let Draft { number, progress, runs, parts, images, lost, .. } =
            std::mem::replace(&mut self.draft, next);
        (point.cluster, point.number, point.history, point.images) =
            (self.chain.cluster.clone(), number, self.history, images);
        point.parts =
            parts.into_iter().map(|it| it.expect("a failed write discards the draft")).collect();
        self.bases.advance(&self.source, &self.chain, &point, &progress).await?;
        point.base = self.bases.current();
        point.stale_partitions.extend(self.bases.discontinued(&progress));
        point.stale_partitions.sort_unstable();
        point.stale_partitions.dedup();
        point.may_split_transactions |= self.needs_cut && !point.stale_partitions.is_empty();
        if let Some(first) = lost.first() {
            let which = if lost.len() == 1 {
                format!("partition {first}")
            } else {
                format!("{} partitions", lost.len())
            };
            follower.observer.note(&format!(
                "the cluster has not kept all changes of {which}, so that data is read again"
            ));
        }
        let for_cuts = self.holds.into_iter().min().unwrap_or_default() * CUT_FACTOR;
        let (last, records) = (
            self.last.as_ref(),
            runs.records() + point.all_parts().map(|it| it.records).sum::<u64>(),
        );
        let work = std::mem::replace(&mut self.last_work, began.elapsed()).min(self.last_work);
        point.interval_ms_min = for_cuts.max(work).as_millis() as u64;
        point.records_total = last.map_or(0, |it| it.point.records_total) + records;
        point.previous = last.map(|it| it.checksum);
        point.span = span_start(last.map(|it| &it.point), &point, follower.options.interval);
        let ((checksum, bytes), point, progress) =
            run_blocking(move || (runs.into_change_file(&point, &progress), point, progress))
                .await?;
        let (target, path) = (&self.chain.target, self.chain.path(number));
        if !target.create(&path, bytes, Atomicity::Required).await? {
            return Ok(None);
        }
        self.last = Some(LastPoint {
            point: point.clone(),
            checksum,
            modified_ms: target.modified_ms(&path).await?,
        });
        (self.draft, self.saved) = (Draft::new(number + 1, progress.clone()), progress);
        self.due = began + follower.options.interval.max(for_cuts);
        Ok(Some(Saved { point, records }))
    }

    /// Reports a complete point to the cluster, or starts the reads that it lacks.
    async fn after_save(&mut self, point: &Point, follower: &mut Follower<'_>) {
        let mut wanted = self.bases.discontinued(&self.saved);
        wanted.retain(|it| !self.unavailable.contains_key(it));
        let is_most =
            wanted.len() == self.saved.len() || wanted.len() > IMAGES_MAX.max(self.saved.len() / 2);
        if point.is_complete() {
            if self.bases.age(point.began_ms) > follower.options.base_interval
                && !follower.options.is_once
            {
                follower.full_reads.start(Need::Base, &self.source, &self.chain);
            } else {
                follower.full_reads.reset();
            }
            let mut report = BackupReport::new(point.began_ms);
            report.is_point = true;
            // The points do not depend on the membership service.
            let _ = self
                .source
                .client
                .with_deadline(REPORT_TIMEOUT)
                .order::<BackupReport>(LAST_BACKUP_PATH, &report)
                .await;
        } else if (point.base.is_none() || is_most) && self.unavailable.is_empty() {
            follower.full_reads.start(Need::Base, &self.source, &self.chain);
        } else if !wanted.is_empty() {
            let wanted = wanted.into_iter().map(|it| (it, self.saved[it as usize].since)).collect();
            follower.full_reads.start(
                Need::Images(self.draft.number, wanted),
                &self.source,
                &self.chain,
            );
        } else if follower.options.is_once && !follower.full_reads.is_running() {
            self.due = Instant::now();
        }
    }

    async fn now_ms(&self) -> Result<u64, Error> {
        Ok(self.source.client.clock().await?.now_ms())
    }
}

fn span_start(last: Option<&Point>, point: &Point, interval: Duration) -> SpanStart {
    let is_in_time = |last: &&Point| {
        let limit = 2 * interval.max(Duration::from_millis(last.interval_ms_min)) + DELAY_MAX;
        point
            .ended_ms
            .checked_sub(last.ended_ms)
            .is_some_and(|it| Duration::from_millis(it) <= limit)
    };
    match last.filter(is_in_time) {
        Some(last) if last.base == point.base && last.is_complete() == point.is_complete() => {
            last.span
        }
        last => SpanStart {
            number: point.number,
            ended_ms: point.ended_ms,
            follows_gap: last.is_none(),
        },
    }
}
