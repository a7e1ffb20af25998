//! Opens the recovery point or backup that a time refers to.

use std::sync::Arc;

use backup_format::Manifest;
use backup_format::changes::{Base, ChangeFile, PartitionProgress, Point};
use backup_format::layout::cluster_in;
use kvapi::ErrorKind;
use kvapi::moment::utc_millis;

use super::newest::flaw_of;
use crate::catalog::{self, Backup, RecoveryPoint};
use crate::chain::{Chain, Listing};
use crate::decisions::order::Stamp;
use crate::decisions::point::{Candidate, Choice, candidate_spans, choose, last_usable};
use crate::{Error, Reader};

const BASE_HINT: &str =
    "the recovery point builds on that backup: name an older backup, or choose another time";

#[derive(Clone, Copy, Debug)]
pub struct PointRequest<'a> {
    /// `None` for the newest state, whatever its time.
    pub at_ms: Option<u64>,
    /// The backup to build on, instead of the point's own base.
    pub base: Option<&'a str>,
    /// Chooses among the backups of several clusters.
    pub cluster: Option<&'a str>,
    pub incomplete: IncompletePoints,
}

/// What to do with points that may lack writes or split transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IncompletePoints {
    Use,
    /// Skip them, and say how to use them.
    Skip,
    /// Skip them, because the operation cannot use them.
    Unusable,
}

impl Reader {
    /// Like [`Reader::open`], for the newest state that has no write from after a time.
    pub async fn open_at(&self, request: PointRequest<'_>) -> Result<Backup, Error> {
        let named = catalog::resolve(&self.target, request.base, request.cluster).await?;
        let chains = Chain::all(&self.target).await?;

        if let Some(chain) =
            chains.iter().find(|chain| catalog::is_of_cluster(&named, &chain.cluster))
        {
            let listing = chain.list().await?;
            if let Some(file) = self.find_point(&listing, request).await? {
                return self.open_point_or_later_backup(listing, file, &named, request).await;
            }
        }

        let Some((name, _)) = self.find_backup(&named, None, request).await? else {
            let message = format!(
                "{} has no backup or recovery point from that time or earlier",
                self.target
            );
            return Err(Error::new(ErrorKind::NotFound, message)
                .with_hint("`kvctl backup ls` shows the times that can be restored"));
        };
        self.open(Some(&name), None).await
    }

    /// Opens the first complete point after `earlier` that has all writes up to a time, or else the first such backup.
    pub async fn open_next(&self, earlier: &Backup, at_ms: u64) -> Result<Option<Backup>, Error> {
        if let Some(point) = self.open_next_point(earlier, at_ms).await? {
            return Ok(Some(point));
        }

        let mut files = catalog::manifests(&self.target).await?;
        files.retain(|file| cluster_in(&file.name) == cluster_in(&earlier.name));

        for file in files.iter().skip_while(|file| file.name != earlier.name) {
            if let Some(Ok(manifest)) = catalog::load(&self.target, &file.name).await?
                && manifest.has_cluster_time
                && manifest.began_ms >= at_ms
                && is_complete(&manifest)
            {
                return self.open(Some(&file.name), None).await.map(Some);
            }
        }
        Ok(None)
    }

    async fn open_next_point(&self, earlier: &Backup, at_ms: u64) -> Result<Option<Backup>, Error> {
        let listing = earlier.chain().list().await?;
        let first = earlier.changes.as_ref().map_or(0, |changes| changes.point.number + 1);

        let spans = listing.spans().await?;
        let reaches_time =
            |last: &&Point| last.is_complete() && last.number >= first && last.began_ms >= at_ms;
        let Some(last) = spans.iter().find(reaches_time) else { return Ok(None) };

        let start = first.max(last.span.number);
        let too_early =
            listing.search(start..last.number, |file| file.point.began_ms < at_ms).await?;
        let number = too_early.map_or(start, |file| file.point.number + 1);
        let Ok(file) = listing.chain.read(number).await? else { return Ok(None) };

        let base = earlier.has_explicit_base().then_some(earlier.name.as_str());
        self.open_point(listing, file, base).await.map(Some)
    }

    async fn find_point(
        &self,
        listing: &Listing,
        request: PointRequest<'_>,
    ) -> Result<Option<ChangeFile>, Error> {
        let mut spans = listing.spans().await?;
        if let Some(at_ms) = request.at_ms {
            let Some((index, point)) = self.point_at(listing, &spans, at_ms).await? else {
                return Ok(None);
            };
            spans.truncate(index);
            spans.push(point);
        }

        let usable = last_usable(&spans, request.incomplete == IncompletePoints::Use);
        if usable != last_usable(&spans, true) {
            let advice = match request.incomplete {
                IncompletePoints::Skip => "; --allow-incomplete uses them",
                IncompletePoints::Use | IncompletePoints::Unusable => "",
            };
            self.observer
                .note(&format!("warning: skipping recovery points that are incomplete{advice}"));
        }

        let Some(index) = usable else { return Ok(None) };
        listing.chain.read(spans[index].number).await?.map(Some).map_err(Error::other)
    }

    /// Returns the point that a time refers to, whatever its state, with the index of its span.
    async fn point_at(
        &self,
        listing: &Listing,
        spans: &[Point],
        at_ms: u64,
    ) -> Result<Option<(usize, Point)>, Error> {
        let mut candidates = Vec::new();
        let mut points = Vec::new();
        for span in candidate_spans(spans, at_ms) {
            let numbers = spans[span].span.number..spans[span].number + 1;
            let (span, point) =
                match listing.search(numbers, |file| file.point.ended_ms <= at_ms).await? {
                    Some(file) => (span, file.point),
                    // The span's first files are unreadable.
                    None if span > 0 && spans[span - 1].ended_ms <= at_ms => {
                        (span - 1, spans[span - 1].clone())
                    }
                    None => continue,
                };
            candidates.push(Candidate { span, ended_ms: point.ended_ms });
            points.push(point);
        }

        let index = match choose(spans, &candidates, at_ms) {
            Choice::None => return Ok(None),
            Choice::Ambiguous => return Err(ambiguous(&candidates, at_ms)),
            Choice::Certain(index) => index,
            Choice::Closest(index) => {
                self.observer.note("warning: the cluster's clock has been set back; `kvctl backup ls` shows the true order of the points");
                index
            }
        };
        Ok(Some((candidates[index].span, points.swap_remove(index))))
    }

    /// Backups only fill gaps. A point has a more exact time, and shows an undo the later writes.
    async fn open_point_or_later_backup(
        &self,
        listing: Listing,
        file: ChangeFile,
        named: &str,
        request: PointRequest<'_>,
    ) -> Result<Backup, Error> {
        let is_exact = request.at_ms == Some(file.point.ended_ms);
        let is_best =
            is_exact || (self.is_continued(&listing, &file.point).await? && request.base.is_none());

        if !is_best
            && let Some((name, _)) =
                self.find_backup(named, Some(stamp(&listing, &file)?), request).await?
        {
            return self.open(Some(&name), None).await;
        }
        self.open_point(listing, file, request.base).await
    }

    /// Returns whether a complete point follows this point without a gap.
    async fn is_continued(&self, listing: &Listing, point: &Point) -> Result<bool, Error> {
        if !listing.files.contains_key(&(point.number + 1)) {
            return Ok(false);
        }

        match listing.chain.read(point.number + 1).await? {
            Ok(ChangeFile { point: next, .. }) => {
                Ok(next.is_complete() && (next.span == point.span || !next.span.follows_gap))
            }
            Err(damage) => {
                self.observer
                    .note(&format!("warning: the next recovery point is damaged: {damage}"));
                Ok(false)
            }
        }
    }

    /// Returns the newest suitable backup of the same cluster as `named`, if it is newer than `newest`.
    pub(super) async fn find_backup(
        &self,
        named: &str,
        mut newest: Option<Stamp>,
        request: PointRequest<'_>,
    ) -> Result<Option<(String, Stamp)>, Error> {
        let mut files = catalog::manifests(&self.target).await?;
        files.retain(|file| {
            request
                .base
                .map_or(cluster_in(&file.name) == cluster_in(named), |base| base == file.name)
        });

        let mut found = None;
        for file in files.into_iter().rev() {
            if newest.as_ref().is_some_and(|newest| catalog::is_listed_before(&file, newest)) {
                continue;
            }
            let Some(Ok(manifest)) = catalog::load(&self.target, &file.name).await? else {
                continue;
            };

            let is_usable = is_complete(&manifest) || request.incomplete == IncompletePoints::Use;
            let is_early = request.at_ms.is_none_or(|at_ms| catalog::ended_ms(&manifest) <= at_ms);

            // A newer backup with an earlier time may have writes from after the requested time.
            let stamp = catalog::stamp(&manifest, &file);
            let is_better = newest.as_ref().is_none_or(|newest| {
                stamp.is_newer_than(newest)
                    && (request.at_ms.is_none() || stamp.began_ms > newest.began_ms)
            });

            if is_usable && is_early && is_better {
                newest = Some(stamp);
                found = Some(file.name);
            }
        }
        Ok(found.zip(newest))
    }

    pub(super) async fn open_point(
        &self,
        listing: Listing,
        file: ChangeFile,
        name: Option<&str>,
    ) -> Result<Backup, Error> {
        let progress = listing.chain.progress(&file)?;
        let point = file.point;
        let mut base = point.base.clone().expect("only points with a base are found");

        let backup = self.open(Some(name.unwrap_or(&base.name)), None).await;
        let backup = backup.map_err(|error| error.with_hint(BASE_HINT))?;

        if backup.name != base.name {
            self.pin_changes(&backup.name).await;

            let Some(other) = as_base(&backup, &listing, &point, &progress).await? else {
                let time = utc_millis(point.ended_ms);
                let message =
                    format!("the change files do not lead from backup {} to {time}", backup.name);
                return Err(
                    Error::conflict(message).with_hint(format!("name the backup {}", base.name))
                );
            };
            base = other;
        }

        let changes = RecoveryPoint { point, chain: listing.chain, base, progress };
        Ok(Backup { changes: Some(Arc::new(changes)), ..backup })
    }
}

fn is_complete(manifest: &Manifest) -> bool {
    flaw_of(manifest).is_none()
}

/// Returns `None` unless the stored changes lead from a backup to a point.
async fn as_base(
    backup: &Backup,
    listing: &Listing,
    point: &Point,
    progress: &[PartitionProgress],
) -> Result<Option<Base>, Error> {
    let manifest = &backup.manifest;
    let is_in_history = (point.history.began_ms..=point.ended_ms).contains(&manifest.began_ms);
    let is_continued = manifest.partitions.iter().zip(progress).all(|(saved, progress)| {
        progress.continues(saved.version) || point.stale_partitions.contains(&saved.partition)
    });

    if !is_in_history || !is_continued {
        return Ok(None);
    }
    listing.locate(&backup.name, manifest, point, progress).await
}

pub(super) fn stamp(listing: &Listing, file: &ChangeFile) -> Result<Stamp, Error> {
    Ok(Stamp {
        began_ms: file.point.began_ms,
        written_ms: listing.written_ms(file.point.number),
        versions: listing.chain.progress(file)?.iter().map(|progress| progress.version).collect(),
    })
}

fn ambiguous(candidates: &[Candidate], at_ms: u64) -> Error {
    let times: Vec<_> = candidates.iter().map(|candidate| utc_millis(candidate.ended_ms)).collect();

    let choices = match &times[..] {
        [only] => format!(
            "the last point before it has the time {only}, and `kvctl backup ls` shows the others"
        ),
        _ => format!("the candidates, in the order in which they were saved: {}", times.join(" ")),
    };

    Error::conflict(format!(
        "{} is ambiguous, because the cluster's clock has been set back",
        utc_millis(at_ms)
    ))
    .with_hint(format!("pass the exact time of a point; {choices}"))
}

/// Returns the time of the newest recovery point of a backup's cluster, if that is newer than the backup.
pub async fn newest_point_ms(backup: &Backup) -> Option<u64> {
    let listing = backup.chain().list().await.ok()?;
    let point = listing.before(u64::MAX).await.ok()??.point;

    let is_newer = point.base?.name == backup.name || point.began_ms > backup.manifest.began_ms;
    is_newer.then_some(point.ended_ms)
}
