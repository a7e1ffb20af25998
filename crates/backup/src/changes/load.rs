//! Downloads the changes between a base and a recovery point, newest first.

use std::ops::Range;

use backup_format::Manifest;
use backup_format::changes::{ChangeFile, Overlay, PartRef, Run};
use futures_util::{StreamExt, TryStreamExt, stream};

use super::verify::BROKEN_LINK;
use crate::catalog::RecoveryPoint;
use crate::chain::Chain;
use crate::source::{SORTED_BYTES_MAX, temp_write_error};
use crate::tasks::spawned;
use crate::{Error, Keys, Observer};

/// Number of files that are read at a time, each with up to about 32 MiB.
pub(super) const READS_MAX: usize = 6;

struct Loader<'a> {
    chain: &'a Chain,
    overlay: Overlay,
    partitions: Range<usize>,
    keys: &'a Keys,
    skip_damaged: bool,
    observer: &'a dyn Observer,
    /// The records that are still to come, or are in damaged files.
    records_unread: u64,
    has_skipped: bool,
}

/// Returns the changes to some keys in some partitions, and the number of records in the damaged files that were skipped.
pub(crate) async fn load_overlay(
    RecoveryPoint { point, chain, base, .. }: &RecoveryPoint,
    manifest: &Manifest,
    (partitions, keys): (Range<usize>, &Keys),
    skip_damaged: bool,
    observer: &dyn Observer,
) -> Result<(Overlay, u64), Error> {
    let overlay = Overlay::new(
        manifest.partitions.iter().map(|it| it.version),
        partitions.len(),
        SORTED_BYTES_MAX,
        std::env::temp_dir(),
    );
    let records_unread = point.records_total.saturating_sub(base.records_total);
    let mut loader = Loader {
        chain,
        overlay,
        partitions,
        keys,
        skip_damaged,
        observer,
        records_unread,
        has_skipped: false,
    };

    let progress = observer.start((point.number - base.after) as usize, "change files read");
    let reads = (base.after + 1..=point.number).rev().map(|number| {
        let chain = chain.clone();
        spawned(async move { Ok::<_, Error>((number, chain.read(number).await?)) })
    });
    let mut files = stream::iter(reads).buffered(READS_MAX);

    // The checksum that the next newer file has recorded.
    let mut expected = None;
    while let Some((number, file)) = files.try_next().await? {
        match (file, expected.take()) {
            (Ok(file), Some(checksum)) if checksum != file.checksum => {
                loader.skip(&format!("{}: {BROKEN_LINK}", chain.path(number)))?;
            }
            (Ok(file), _) => {
                expected = file.point.previous;
                loader.add_file(file).await?;
            }
            (Err(damage), _) => loader.skip(&damage)?,
        }

        if loader.is_decided() {
            return Ok((loader.overlay, 0));
        }
        progress((point.number + 1 - number) as usize);
    }
    Ok((loader.overlay, loader.records_unread))
}

impl Loader<'_> {
    /// Returns whether the newest change of the only wanted key has been found.
    fn is_decided(&self) -> bool {
        !self.has_skipped && matches!(self.keys, Keys::One(key) if self.overlay.has_decided(key))
    }

    async fn add_file(&mut self, ChangeFile { point, runs, .. }: ChangeFile) -> Result<(), Error> {
        let records = runs
            .iter()
            .map(|it| u64::from(it.records))
            .chain(point.all_parts().map(|it| it.records))
            .sum();
        self.records_unread = self.records_unread.saturating_sub(records);
        for image in point.images.into_iter().rev() {
            if self.overlay.begin_image(&image) {
                self.add_parts(image.parts, true).await?;
            }
        }
        self.add_runs(&runs, false)?;
        self.add_parts(point.parts, false).await
    }

    async fn add_parts(&mut self, mut parts: Vec<PartRef>, is_image: bool) -> Result<(), Error> {
        parts.retain(|it| it.partitions.iter().any(|it| self.partitions.contains(&(*it as usize))));
        let chain = self.chain;
        let reads = parts.into_iter().rev().map(|part| {
            let chain = chain.clone();
            spawned(async move { Ok::<_, Error>((part.records, chain.read_part(part).await?)) })
        });
        let mut parts = stream::iter(reads).buffered(READS_MAX);
        while !self.is_decided()
            && let Some((records, runs)) = parts.try_next().await?
        {
            match runs {
                Ok(runs) => self.add_runs(&runs, is_image)?,
                Err(damage) => {
                    self.skip(&damage)?;
                    self.records_unread += records;
                }
            }
        }
        Ok(())
    }

    fn add_runs(&mut self, runs: &[Run], is_image: bool) -> Result<(), Error> {
        let mut wanted =
            runs.iter().rev().filter(|it| self.partitions.contains(&(it.partition as usize)));
        wanted
            .try_for_each(|run| self.overlay.add(run, is_image, |key| self.keys.contains(key)))
            .map_err(temp_write_error)
    }

    fn skip(&mut self, damage: &str) -> Result<(), Error> {
        if !self.skip_damaged {
            let hint = "find an intact time with `kvctl backup verify` and `kvctl backup ls`";
            return Err(Error::damaged(format!("the recovery point is damaged: {damage}"), hint));
        }

        self.has_skipped = true;
        self.observer.note(&format!("skipped, so some keys may have an older state: {damage}"));
        Ok(())
    }
}
