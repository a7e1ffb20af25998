//! Finds the newest recovery point or backup that is not later than a time.

use std::sync::Arc;

use backup_format::changes::ChangeFile;
use backup_format::layout::cluster_in;
use kvapi::ErrorKind;
use kvapi::moment::utc_millis;

use crate::catalog::{self, Backup, RecoveryPoint};
use crate::chain::{Chain, Listing};
use crate::{Error, Reader, State};

const BASE_HINT: &str =
    "the recovery point builds on that backup: name an older backup, or choose another time";

#[derive(Clone, Copy, Debug)]
pub struct PointRequest<'a> {
    pub at_ms: u64,
    /// The backup to build on, instead of the point's own base.
    pub base: Option<&'a str>,
    /// Chooses among the backups of several clusters.
    pub cluster: Option<&'a str>,
    /// Accept a point that may lack writes or split transactions.
    pub allow_incomplete: bool,
}

impl Reader {
    /// Like [`Reader::open`], for the newest state that has no write from after a time.
    pub async fn open_at(&self, request: PointRequest<'_>) -> Result<Backup, Error> {
        let named = catalog::resolve(&self.target, request.base, request.cluster).await?;
        let chains = Chain::all(&self.target).await?;
        let found = match chains.iter().find(|it| catalog::is_of_cluster(&named, &it.cluster)) {
            Some(chain) => self.find_point(chain.list().await?, request).await?,
            None => None,
        };
        let mut began_ms = found.as_ref().map(|(_, file)| file.point.began_ms);
        if let Some((listing, file)) = found
            .as_ref()
            .filter(|(listing, it)| listing.files.contains_key(&(it.point.number + 1)))
        {
            match listing.chain.read(file.point.number + 1).await? {
                // Backups only fill gaps. A point has a more exact time, and shows an undo the later writes.
                Ok(next)
                    if request.base.is_none()
                        && next.point.is_complete()
                        && !(next.point.span.follows_gap && next.point.span != file.point.span) =>
                {
                    began_ms = Some(u64::MAX)
                }
                Ok(_) => {}
                Err(damage) => self
                    .observer
                    .note(&format!("warning: the next recovery point is damaged: {damage}")),
            }
        }
        match (self.find_backup(&named, began_ms, request).await?, found) {
            (Some(name), _) => self.open(Some(&name), None).await,
            (None, Some((listing, file))) => self.open_point(listing, file, request.base).await,
            (None, None) => {
                let message = format!(
                    "{} has no backup or recovery point from that time or earlier",
                    self.target
                );
                Err(Error::new(ErrorKind::NotFound, message)
                    .with_hint("`kvctl backup ls` shows the times that can be restored"))
            }
        }
    }

    async fn find_point(
        &self,
        listing: Listing,
        request: PointRequest<'_>,
    ) -> Result<Option<(Listing, ChangeFile)>, Error> {
        let mut has_warned = false;
        for last in listing
            .spans()
            .await?
            .iter()
            .rev()
            .filter(|it| it.span.ended_ms <= request.at_ms && it.base.is_some())
        {
            if last.is_complete() || request.allow_incomplete {
                let found = listing
                    .search(last.span.number..last.number + 1, |it| {
                        it.point.ended_ms <= request.at_ms
                    })
                    .await?;
                let Some(file) = found else { continue };
                return Ok(Some((listing, file)));
            } else if !std::mem::replace(&mut has_warned, true) {
                self.observer.note("warning: skipping recovery points that are incomplete; --allow-incomplete uses them");
            }
        }
        Ok(None)
    }

    /// Returns the newest suitable backup of the same cluster as `named`, if it began after `after_ms`.
    async fn find_backup(
        &self,
        named: &str,
        after_ms: Option<u64>,
        request: PointRequest<'_>,
    ) -> Result<Option<String>, Error> {
        let names = catalog::manifests(&self.target).await?.into_iter().rev().map(|it| it.name);
        for name in names.filter(|it| {
            request.base.map_or(cluster_in(it) == cluster_in(named), |base| base == it)
        }) {
            let Some(Ok(manifest)) = catalog::load(&self.target, &name).await? else { continue };
            let is_complete =
                State::if_intact(&manifest) == State::Complete && !manifest.may_split_transactions;
            if Some(manifest.began_ms) <= after_ms {
                break;
            } else if catalog::ended_ms(&manifest) <= request.at_ms
                && (is_complete || request.allow_incomplete)
            {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    async fn open_point(
        &self,
        listing: Listing,
        file: ChangeFile,
        name: Option<&str>,
    ) -> Result<Backup, Error> {
        let (progress, point) = (listing.chain.progress(&file)?, file.point);
        let mut base = point.base.clone().expect("only points with a base are found");
        let backup = self.open(Some(name.unwrap_or(&base.name)), None).await;
        let backup = backup.map_err(|it| it.with_hint(BASE_HINT))?;
        if backup.name != base.name {
            let is_continued = (point.history.began_ms..=point.ended_ms)
                .contains(&backup.manifest.began_ms)
                && backup.manifest.partitions.iter().zip(&progress).all(|(it, progress)| {
                    progress.continues(it.version) || point.stale_partitions.contains(&it.partition)
                });
            let located = listing.locate(&backup.name, &backup.manifest, &point, &progress).await?;
            base = located.filter(|_| is_continued).ok_or_else(|| {
                Error::conflict(format!(
                    "the change files do not lead from backup {} to {}",
                    backup.name,
                    utc_millis(point.ended_ms)
                ))
                .with_hint(format!("name the backup {}", base.name))
            })?;
        }
        Ok(Backup {
            changes: Some(Arc::new(RecoveryPoint { point, chain: listing.chain, base, progress })),
            ..backup
        })
    }
}

/// Returns the time of the newest recovery point of a backup's cluster, if that is later than the backup.
pub async fn newest_point_ms(backup: &Backup) -> Option<u64> {
    let chain = Chain { target: backup.target.clone(), cluster: backup.manifest.cluster.clone() };
    let point = chain.list().await.ok()?.before(u64::MAX).await.ok()??.point;
    (point.base.is_some() && point.began_ms > backup.manifest.began_ms).then_some(point.ended_ms)
}
