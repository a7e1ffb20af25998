//! Reads all change files that recovery points need, and marks the damaged ones.

use std::collections::{BTreeMap, BTreeSet};

use backup_format::changes::ChangeFile;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::load::READS_MAX;
use crate::chain::{Chain, DAMAGED, Listing};
use crate::decisions::integrity::is_link_broken;
use crate::{Error, Reader, catalog};

pub(super) const BROKEN_LINK: &str = "the next change file continues another file with this name";

/// Returns a description of each damage.
pub async fn verify(reader: &Reader, chain: &Chain) -> Result<Vec<String>, Error> {
    let listing = chain.list().await?;
    let numbers = needed(&listing).await?.0;
    let progress = reader.observer.start(numbers.len(), "change files read");
    let mut files = stream::iter(numbers.iter().copied())
        .map(|it| read_whole(chain, it, &numbers))
        .buffered(READS_MAX);

    let mut damaged = BTreeMap::new();
    let mut previous = None;
    for (done, &number) in (1..).zip(&numbers) {
        match files.try_next().await?.expect("there is a read for each number") {
            Ok(ChangeFile { point, checksum, .. }) => {
                if let Some((earlier, found)) = previous.replace((number, checksum))
                    && earlier + 1 == number
                    && is_link_broken(found, &point)
                {
                    damaged.insert(earlier, format!("{}: {BROKEN_LINK}", chain.path(earlier)));
                }
            }
            Err(damage) => damaged.extend([(number, damage)]),
        }
        progress(done);
    }

    // A prune may have run meanwhile.
    let (still_needed, bases) = needed(&chain.list().await?).await?;
    damaged.retain(|number, _| still_needed.contains(number));

    let mark = |number: &u64| chain.path(*number) + DAMAGED;
    let repaired = listing.damaged.intersection(&numbers).filter(|it| !damaged.contains_key(it));
    let mut marked = chain.target.delete_all(repaired.map(mark).collect()).await;
    for number in damaged.keys().filter(|it| !listing.is_broken(**it)) {
        marked = marked.and(chain.mark_damaged(*number).await);
    }
    if let Err(error) = marked {
        reader
            .observer
            .note(&format!("warning: other commands will not know these results: {error}"));
    }

    let mut findings: Vec<_> = damaged.into_values().collect();
    for name in bases {
        if !catalog::exists(&chain.target, &name).await? {
            findings.push(format!("the base backup {name} is missing"));
        }
    }

    Ok(findings)
}

/// Returns the numbers of the files and the names of the backups that should exist.
async fn needed(listing: &Listing) -> Result<(BTreeSet<u64>, BTreeSet<String>), Error> {
    let mut numbers = BTreeSet::from_iter(listing.files.keys().copied());
    let mut bases = BTreeSet::new();
    let ends = listing
        .spans()
        .await?
        .into_iter()
        .filter_map(|it| it.base.map(|base| ((base.name, base.after), it.number)));
    for ((name, after), last) in BTreeMap::from_iter(ends) {
        numbers.extend(after + 1..=last);
        bases.insert(name);
    }
    Ok((numbers, bases))
}

async fn read_whole(
    chain: &Chain,
    number: u64,
    numbers: &BTreeSet<u64>,
) -> Result<Result<ChangeFile, String>, Error> {
    let read = chain.read(number).await?;
    // A base has replaced the images that were begun at pruned points.
    for part in
        read.iter().flat_map(|it| it.point.all_parts()).filter(|it| numbers.contains(&it.number))
    {
        if let Err(damage) = chain.read_part(part.clone()).await? {
            return Ok(Err(damage));
        }
    }
    Ok(read)
}
