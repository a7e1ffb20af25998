//! Reads the changes of the partitions into a draft: all of them for a point, and the hot ones between points.

use std::time::Instant;

use backup_format::CutKind;
use backup_format::changes::Point;
use kvapi::ErrorKind;

use super::cuts::{CutAttempt, PointCuts};
use super::draft::Draft;
use super::schedule::LastRead;
use crate::chain::Chain;
use crate::source::{Failures, ReadAt};
use crate::{Error, Observer, Source};

/// Enough for a read that shows that a cut is needed, a cut that is lost, and a read that shows that its partition is back.
const ATTEMPTS_MAX: usize = 4;
const FAILED_CUTS_MAX: usize = 2;

pub(super) struct PartitionReader {
    source: Source,
    chain: Chain,
    /// `None` for a partition that is not read before the next point.
    last_reads: Vec<Option<LastRead>>,
    pub unavailable: Failures,
    pub needs_cut: bool,
}

impl PartitionReader {
    pub fn new(source: Source, chain: Chain, partitions: usize, needs_cut: bool) -> Self {
        Self {
            source,
            chain,
            last_reads: vec![None; partitions],
            unavailable: Failures::new(),
            needs_cut,
        }
    }

    pub fn partitions(&self) -> usize {
        self.last_reads.len()
    }

    /// Returns when a partition must next be read.
    pub fn due(&self) -> Option<Instant> {
        self.last_reads.iter().flatten().map(|read| read.due()).min()
    }

    /// Schedules no read before the next point.
    pub fn pause(&mut self) {
        self.last_reads.fill(None);
    }

    pub async fn read_hot_partitions(&mut self, draft: &mut Draft) -> Result<(), Error> {
        let now = Instant::now();
        let is_hot = |partition: &u32| {
            self.last_reads[*partition as usize].is_some_and(|read| read.is_nearly_due(now))
        };
        let hot_partitions: Vec<_> = (0..self.partitions() as u32).filter(is_hot).collect();

        self.read(draft, &hot_partitions, ReadAt::Now).await.map(drop)
    }

    /// Reads all partitions, at a cut if that is wanted and possible. Only the last attempt defines the point.
    pub async fn read_point(
        &mut self,
        draft: &mut Draft,
        cuts: &mut PointCuts,
        observer: &dyn Observer,
    ) -> Result<Point, Error> {
        // A move may have changed the replicas. The old ring mostly works too.
        let _ = self.source.client.refresh().await;

        let are_all_recording = draft.progress.iter().all(|progress| progress.cursor.is_some());
        let mut may_cut = are_all_recording && self.unavailable.is_empty();
        let mut failed_cuts = 0;
        let mut point = Point::default();

        for _ in 0..ATTEMPTS_MAX {
            let began_ms = self.now_ms().await?;
            let cut = if may_cut {
                cuts.take(self.needs_cut, self.partitions()).await?
            } else {
                CutAttempt::Skipped
            };

            point = match &cut {
                CutAttempt::Taken(at, kind) => self.read_at_cut(draft, at.clone(), *kind).await?,
                CutAttempt::Skipped | CutAttempt::Failed(_) => {
                    self.read_without_cut(draft, observer).await?
                }
            };
            point.began_ms = began_ms;
            cuts.release().await;

            let could_cut_help = point.may_split_transactions && self.unavailable.is_empty();
            if !could_cut_help {
                break;
            }

            if let CutAttempt::Failed(error) = cut {
                failed_cuts += 1;
                if failed_cuts == FAILED_CUTS_MAX {
                    observer.note(&format!("warning: {error}"));
                    break;
                }
            }

            // After a failed read at a cut, a read without one shows whether the partition is available.
            may_cut = point.stale_partitions.is_empty();
        }

        // The clock is rounded down.
        point.ended_ms += 1;
        Ok(point)
    }

    async fn read_at_cut(
        &mut self,
        draft: &mut Draft,
        at: ReadAt,
        cut: CutKind,
    ) -> Result<Point, Error> {
        // The cut has no later write, however long the reads take.
        let ended_ms = self.now_ms().await?;
        let failures = self.read_all(draft, at).await?;

        Ok(Point {
            ended_ms,
            cut,
            may_split_transactions: !failures.is_empty(),
            stale_partitions: failures.into_keys().collect(),
            ..Point::default()
        })
    }

    async fn read_without_cut(
        &mut self,
        draft: &mut Draft,
        observer: &dyn Observer,
    ) -> Result<Point, Error> {
        let failures = self.read_all(draft, ReadAt::Now).await?;
        let ended_ms = self.now_ms().await?;
        self.set_unavailable(failures, observer)?;

        Ok(Point {
            ended_ms,
            may_split_transactions: self.needs_cut,
            stale_partitions: self.unavailable.keys().copied().collect(),
            ..Point::default()
        })
    }

    async fn read_all(&mut self, draft: &mut Draft, at: ReadAt) -> Result<Failures, Error> {
        self.read(draft, &Vec::from_iter(0..self.partitions() as u32), at).await
    }

    async fn read(
        &mut self,
        draft: &mut Draft,
        partitions: &[u32],
        at: ReadAt,
    ) -> Result<Failures, Error> {
        let began = Instant::now();
        let failures =
            draft.read(&self.source.at(at), &self.chain, partitions, &self.unavailable).await?;
        self.needs_cut |= draft.needs_cut;

        for &partition in partitions {
            let version = draft.progress[partition as usize].version;
            let versions_max = draft.versions_max.get(&partition).copied().unwrap_or(u32::MAX);

            let last = &mut self.last_reads[partition as usize];
            *last = Some(LastRead::after(*last, began, version, versions_max));
        }
        Ok(failures)
    }

    fn set_unavailable(
        &mut self,
        failures: Failures,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let all = self.partitions();
        if let Some(reason) = failures.values().next().filter(|_| failures.len() == all) {
            let error =
                Error::new(ErrorKind::Unavailable, format!("no partition can be read: {reason}"));
            return Err(error.with_hint("kvctl status"));
        }

        let new_failure =
            failures.iter().find(|(partition, _)| !self.unavailable.contains_key(partition));
        if let Some((partition, reason)) = new_failure {
            let count = failures.len();
            observer.note(&format!("warning: {count} of {all} partitions cannot be read; partition {partition}: {reason}"));
        }

        for partition in failures.keys() {
            self.last_reads[*partition as usize] = None;
        }
        self.unavailable = failures;
        Ok(())
    }

    pub async fn now_ms(&self) -> Result<u64, Error> {
        Ok(self.source.client.clock().await?.now_ms())
    }
}
