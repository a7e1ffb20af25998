//! Continues a cluster's chain of change files, until another archiver does or the cluster is replaced or recovered.

use std::time::{Duration, Instant};

use backup_format::ChunkId;
use backup_format::changes::{HistoryStart, PartitionProgress, Point, SpanStart};
use kvapi::last_backup::{BackupReport, LAST_BACKUP_PATH};

use super::bases::Bases;
use super::draft::Draft;
use super::full_reads::WantedImage;
use super::reading::PartitionReader;
use super::{Archiver, Saved, sleep_until};
use crate::chain::Chain;
use crate::changes::inspect::mark_points_without_parts;
use crate::decisions::integrity::add_parts;
use crate::target::Atomicity;
use crate::tasks::run_blocking;
use crate::{Consistency, Error, Observer, Source};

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
    /// Another archiver has continued the chain.
    Displaced,
    /// The cluster has been replaced or recovered.
    OtherHistory,
}

pub(super) struct Session {
    /// Pinned to the cluster and its history.
    source: Source,
    chain: Chain,
    history: HistoryStart,
    last: Option<LastPoint>,
    /// The progress at the last point.
    saved: Vec<PartitionProgress>,
    draft: Draft,
    bases: Bases,
    reader: PartitionReader,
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
    /// An archiver that was displaced first waits until the other archiver has stopped.
    pub async fn open(archiver: &Archiver<'_>) -> Result<Self, Error> {
        let source = archiver.source.clone().pin().await?;
        let pinned = source
            .client
            .pinned()
            .ok_or_else(|| Error::invalid("the node's response does not name its cluster"))?;

        let cluster = kvapi::history::ClusterPin::new(pinned.cluster, None).to_string();
        let chain = Chain { target: archiver.target.clone(), cluster };
        let (mut listing, newest) = super::standby::wait_for_turn(archiver, &chain).await?;

        let partitions = source.partitions().await?.len();
        let recoveries = pinned.recoveries.unwrap_or(0);
        let mut session = Self {
            history: HistoryStart { recoveries, ..HistoryStart::default() },
            last: None,
            saved: Vec::new(),
            draft: Draft::new(listing.next_number(), Vec::new()),
            bases: Bases::default(),
            reader: PartitionReader::new(
                source.clone(),
                chain.clone(),
                partitions,
                archiver.options.consistency == Consistency::Instant,
            ),
            last_work: Duration::ZERO,
            due: Instant::now(),
            source,
            chain,
        };

        if let Some(file) = newest {
            let modified_ms =
                archiver.target.modified_ms(&session.chain.path(file.point.number)).await?;
            session.saved = session.chain.progress(&file)?;
            session.last =
                Some(LastPoint { point: file.point, checksum: file.checksum, modified_ms });
        }

        match &session.last {
            Some(LastPoint { point, .. })
                if point.history.recoveries == recoveries && session.saved.len() == partitions =>
            {
                session.history = point.history;
                session.bases = Bases::resume(&session.chain, point.base.clone()).await?;
                mark_points_without_parts(&mut listing, point).await?;
                session.bases.check_files(&listing, archiver.observer.as_ref());
                session.discard_draft();
            }
            Some(_) | None => session.start_history().await?,
        }
        Ok(session)
    }

    /// Prepares the next attempt after an error, and keeps as much of the draft as possible.
    pub fn recover(&mut self) {
        if self.draft.has_gap() {
            self.draft.rewind(self.saved.clone());
        }
        self.make_point_due();
    }

    /// Returns to the last point.
    fn discard_draft(&mut self) {
        self.draft = Draft::new(self.draft.number, self.saved.clone());
        self.make_point_due();
    }

    /// No partition is read before the next point, in case the target is down.
    fn make_point_due(&mut self) {
        self.reader.pause();
        self.due = self.due.min(Instant::now());
    }

    async fn start_history(&mut self) -> Result<(), Error> {
        let began_ms = self.reader.now_ms().await?;

        self.history = HistoryStart { first: self.draft.number, began_ms, ..self.history };
        self.saved = vec![PartitionProgress::default(); self.reader.partitions()];
        self.bases = Bases::default();
        self.discard_draft();
        Ok(())
    }

    /// Waits for the next piece of work, and does it.
    pub async fn step(&mut self, archiver: &mut Archiver<'_>) -> Result<Step, Error> {
        let next = self.reader.due().map_or(self.due, |read| read.min(self.due));
        tokio::select! {
            biased;
            finished = archiver.full_reads.finished() => match finished {
                Ok(images) => {
                    images.into_iter().for_each(|image| self.draft.add_image(image));
                    self.due = Instant::now();
                }
                Err(error) if archiver.options.is_once => return Err(error),
                Err(error) => archiver.observer.note(&format!("warning: retrying later: {error}")),
            },
            () = sleep_until(next) => {}
        }

        if Instant::now() < self.due {
            self.reader.read_hot_partitions(&mut self.draft).await?;
            return Ok(Step::Continue);
        }
        self.add_point(archiver).await
    }

    async fn add_point(&mut self, archiver: &mut Archiver<'_>) -> Result<Step, Error> {
        let began = Instant::now();
        let observer = archiver.observer.as_ref();

        if self.has_other_history(&archiver.source).await? {
            observer.note("warning: the cluster has been replaced or recovered");
            return Ok(Step::OtherHistory);
        }
        archiver.target.check_encryption().await?;
        if !self.is_current(observer).await? {
            return Ok(Step::Displaced);
        }

        let ends = (&self.source.client, archiver.target);
        archiver.access.save_changes(ends, archiver.options.is_once, observer).await?;

        self.bases.refresh(&self.chain, observer).await?;
        let mut point =
            self.reader.read_point(&mut self.draft, &mut archiver.cuts, observer).await?;
        if self.draft.has_diverged {
            observer.note("warning: the cluster has lost writes that are backed up; earlier points still have them");
            archiver.full_reads.cancel().await;
            self.start_history().await?;
            return Ok(Step::Continue);
        }

        self.describe(&mut point, observer).await?;
        let records = self.link(&mut point, began, archiver);
        if !self.write(&point, archiver).await? {
            return Ok(Step::Displaced);
        }

        if archiver.links.is_due() {
            let listing = archiver.links.check(&self.chain, &point).await?;
            self.bases.check_files(&listing, observer);
            if self.bases.current() != point.base {
                return Ok(Step::Continue);
            }
        }

        self.due = began + archiver.options.interval.max(archiver.cuts.interval_min());
        if point.is_complete() {
            self.after_complete_point(&point, archiver).await;
        } else {
            self.start_missing_reads(&point, archiver);
        }
        Ok(Step::Saved(Box::new(Saved { point, records })))
    }

    async fn has_other_history(&self, unpinned: &Source) -> Result<bool, Error> {
        let found = unpinned.client.pin().await?.pinned();

        Ok(found.zip(self.source.client.pinned()).is_some_and(|(found, pinned)| {
            found.cluster != pinned.cluster || found.recoveries > pinned.recoveries
        }))
    }

    /// Returns whether the chain still ends at the last point.
    async fn is_current(&mut self, observer: &dyn Observer) -> Result<bool, Error> {
        let chain = &self.chain;
        let number = self.draft.number;

        // After a stall, the next number may have been used and pruned.
        if number.is_multiple_of(LISTING_POINTS) || self.due.elapsed() > DELAY_MAX {
            let listing = chain.list().await?;
            self.bases.check_files(&listing, observer);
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

    /// Copies the draft's parts and images into the point, and adds its base and what it lacks.
    async fn describe(&mut self, point: &mut Point, observer: &dyn Observer) -> Result<(), Error> {
        let draft = &self.draft;
        // The clock may have stepped back.
        self.history.began_ms = self.history.began_ms.min(point.began_ms);

        point.cluster.clone_from(&self.chain.cluster);
        point.number = draft.number;
        point.history = self.history;
        point.images.clone_from(&draft.images);
        point.parts = draft
            .parts
            .iter()
            .map(|part| part.clone().expect("a failed write rewinds the draft"))
            .collect();

        self.bases.advance(&self.source, &self.chain, point, &draft.progress).await?;
        point.base = self.bases.current();

        point.stale_partitions.extend(self.bases.discontinued(&draft.progress));
        point.stale_partitions.sort_unstable();
        point.stale_partitions.dedup();
        point.may_split_transactions |= self.reader.needs_cut && !point.stale_partitions.is_empty();

        if let Some(first) = draft.lost.first() {
            let which = match draft.lost.len() {
                1 => format!("partition {first}"),
                count => format!("{count} partitions"),
            };
            observer.note(&format!(
                "the cluster has not kept all changes of {which}, so that data is read again"
            ));
        }
        Ok(())
    }

    /// Adds what relates the point to the last one. Returns the number of its own records.
    fn link(&mut self, point: &mut Point, began: Instant, archiver: &Archiver<'_>) -> u64 {
        let work = began.elapsed();
        point.interval_ms_min =
            archiver.cuts.interval_min().max(work.min(self.last_work)).as_millis() as u64;
        self.last_work = work;

        let last = self.last.as_ref().map(|last| &last.point);
        point.previous = self.last.as_ref().map(|last| last.checksum);
        point.span = span_start(last, point, archiver.options.interval);
        point.may_be_overwritten = archiver.links.may_be_overwritten();

        let parts_sum = last.and_then(|last| last.parts_sum).unwrap_or_else(rand::random);
        point.parts_sum = Some(add_parts(parts_sum, point));

        let records =
            self.draft.runs.records() + point.all_parts().map(|part| part.records).sum::<u64>();
        point.records_total = last.map_or(0, |last| last.records_total) + records;
        records
    }

    /// Writes the point's change file, and starts the next draft. Returns false if another archiver has continued the chain.
    async fn write(&mut self, point: &Point, archiver: &Archiver<'_>) -> Result<bool, Error> {
        let encode = {
            let runs = self.draft.runs.clone();
            let progress = self.draft.progress.clone();
            let point = point.clone();
            move || runs.into_change_file(&point, &progress)
        };
        let (checksum, bytes) = run_blocking(encode).await?;

        // Modification times are too coarse to show that the last file was overwritten.
        if archiver.links.is_due()
            && let Some(last) = &self.last
            && self
                .chain
                .read(last.point.number)
                .await?
                .is_ok_and(|file| file.checksum != last.checksum)
        {
            return Ok(false);
        }

        let path = self.chain.path(point.number);
        if !self.chain.target.create(&path, bytes, Atomicity::Required).await? {
            return Ok(false);
        }
        let modified_ms = self.chain.target.modified_ms(&path).await?;

        self.last = Some(LastPoint { point: point.clone(), checksum, modified_ms });
        self.saved = std::mem::take(&mut self.draft.progress);
        self.draft = Draft::new(point.number + 1, self.saved.clone());
        Ok(true)
    }

    /// Replaces an old base, and reports the point to the cluster.
    async fn after_complete_point(&self, point: &Point, archiver: &mut Archiver<'_>) {
        archiver.full_reads.reset_images();
        if self.bases.age(point.began_ms) > archiver.options.base_interval
            && !archiver.options.is_once
        {
            archiver.full_reads.start_base(&self.source, &self.chain);
        } else {
            archiver.full_reads.reset_base();
        }

        let mut report = BackupReport::new(point.began_ms);
        report.is_point = true;
        // The points do not depend on the membership service.
        let client = self.source.client.with_deadline(REPORT_TIMEOUT);
        let _ = client.order::<BackupReport>(LAST_BACKUP_PATH, &report).await;
    }

    /// Starts the full reads that an incomplete point lacks.
    fn start_missing_reads(&mut self, point: &Point, archiver: &mut Archiver<'_>) {
        let unavailable = &self.reader.unavailable;
        let mut lost = self.bases.discontinued(&self.saved);
        lost.retain(|partition| !unavailable.contains_key(partition));

        let is_most =
            lost.len() == self.saved.len() || lost.len() > IMAGES_MAX.max(self.saved.len() / 2);
        let can_have_base = unavailable.is_empty() || archiver.full_reads.is_base_running();

        if (point.base.is_none() || is_most) && can_have_base {
            archiver.full_reads.start_base(&self.source, &self.chain);
        } else if !lost.is_empty() {
            let image =
                |partition| WantedImage { partition, since: self.saved[partition as usize].since };
            let wanted = lost.into_iter().map(image).collect();
            archiver.full_reads.start_images(&self.source, &self.chain, self.draft.number, wanted);
        } else if archiver.options.is_once && !archiver.full_reads.is_running() {
            self.due = Instant::now();
        }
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
