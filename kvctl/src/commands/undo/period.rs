//! Finds the recovery points for `--at` and `--until`, and writes the plan that reverts the period between them.

use std::path::Path;

use backup::undo::{self, Accident, ExpiredValues, PlanWriter, Remainder};
use backup::{Backup, Keys, ReadOptions, Reader, Source};
use kvapi::Client;

use super::planning::check_origin;
use super::print::Document;
use super::{Args, save_command};
use crate::commands::backup::{Origin, PointArgs, UsedTime};
use crate::exit::{Exit, Failure};
use crate::libraries::Stderr;
use crate::output;
use crate::past_time::PastTime;

pub struct PeriodUndo<'a> {
    pub client: &'a Client,
    pub args: &'a Args,
    pub keys: &'a Keys,
    /// For the start, the end, and the point after the end.
    pub readers: &'a [Reader; 3],
    pub origin: Origin<'a>,
    pub at: PastTime,
    pub until: PastTime,
    pub now_ms: u64,
    pub ttl_ms: Option<u64>,
}

/// How `--until` relates to the saved states.
enum End {
    Exact(Backup),
    Between(Backup, Backup),
    AfterNewest(Backup),
}

impl PeriodUndo<'_> {
    pub async fn make_plan(&self, path: &Path) -> Result<Document, Failure> {
        let (before, end) = self.open_in_order().await?;
        let (after, remainder, next) = match &end {
            End::Exact(after) => (after, Remainder::None, None),
            End::Between(after, next) => (after, Remainder::InPoint(next), Some(next)),
            End::AfterNewest(after) => (after, Remainder::InCluster, None),
        };

        let mut plan = PlanWriter::create(path, self.client.pinned(), ExpiredValues::Delete)?;
        let accident =
            Accident { keys: self.keys, before: &before, after, remainder, ttl_ms: self.ttl_ms };
        let preview =
            Box::pin(undo::compare_period(&self.source(), accident, &mut plan, &Stderr)).await?;

        let has_undecided = preview.undecided.count > 0;
        if !before.precedes(after) && !has_undecided {
            return Err(Failure::new(
                Exit::NotFound,
                "there is no recovery point between --at and --until",
            )
            .with_hint(format!(
                "pass a later --until; `{}` saves a point now",
                save_command(self.args)
            )));
        }
        plan.finish()?;

        if self.at.resolve(self.now_ms) != before.times_ms().1 && self.at != PastTime::Latest {
            output::note(
                "The period starts at the last point before --at, so the writes in between are reverted too.",
            );
        }
        Ok(Document {
            backup: Some(before.name.clone()),
            at: Some(UsedTime::of(&before)),
            until: Some(UsedTime::of(after)),
            next: next.filter(|_| has_undecided).map(UsedTime::of),
            preview,
            ..Document::default()
        })
    }

    /// After a clock step, the order of the points counts, whatever their times.
    async fn open_in_order(&self) -> Result<(Backup, End), Failure> {
        let is_open_ended = matches!(self.until, PastTime::Now | PastTime::Latest);
        let are_times_reversed = self.at == PastTime::Now
            || (!is_open_ended && self.at.resolve(self.now_ms) >= self.until.resolve(self.now_ms));

        let opened = self.open_points().await;
        let is_in_order = match &opened {
            Ok((before, last)) if are_times_reversed => before.precedes(last),
            Ok((before, last)) => !last.precedes(before),
            Err(_) => !are_times_reversed,
        };
        if !is_in_order {
            return Err(Failure::usage("--at must be earlier than --until"));
        }

        let (before, last) = opened?;
        Ok((before, self.find_end(last).await?))
    }

    /// Returns the last states up to `--at` and up to `--until`.
    async fn open_points(&self) -> Result<(Backup, Backup), Failure> {
        let before = self.args.point.open(&self.readers[0], self.origin).await?;
        check_origin(&before, self.origin.cluster, self.args)?;

        let end = PointArgs { at: Some(self.until), ..self.args.point };
        let origin = Origin { cluster: Some(&before.manifest.cluster), ..self.origin };
        let last = match self.until {
            // A later point may replace this one, so it is not announced.
            PastTime::Now => self.readers[1].open_at(end.request(None, origin)).await?,
            PastTime::UnixMs(_) | PastTime::AgeMs(_) | PastTime::Latest => {
                end.open(&self.readers[1], origin).await?
            }
        };
        Ok((before, last))
    }

    async fn find_end(&self, last: Backup) -> Result<End, Failure> {
        let reader = &self.readers[2];
        let until_ms = self.until.resolve(self.now_ms);

        if self.until == PastTime::Now {
            let point =
                undo::point_for_now(&self.source(), reader, &last, self.keys, self.now_ms).await?;
            return Ok(point.map_or(End::AfterNewest(last), End::Exact));
        }
        if self.until == PastTime::Latest || until_ms == last.times_ms().1 {
            return Ok(End::Exact(last));
        }

        Ok(match reader.open_next(&last, until_ms).await? {
            Some(next) => End::Between(last, next),
            None => End::AfterNewest(last),
        })
    }

    fn source(&self) -> Source {
        let options =
            ReadOptions { timeout: self.client.deadline(), bytes_per_second: None, stale: false };
        Source::new(self.client.clone(), options, Stderr::shared())
    }
}
