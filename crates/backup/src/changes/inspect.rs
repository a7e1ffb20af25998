//! Finds missing parts and broken links without reading all change files.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use backup_format::changes::Point;
use futures_util::{StreamExt, TryStreamExt, stream};

use super::load::READS_MAX;
use crate::Error;
use crate::chain::{Chain, Listing};
use crate::decisions::integrity::{PartSearch, StoredParts, is_link_broken};

/// Returns the points in a range that lack a part, or whose files turn out to be unreadable.
pub async fn points_without_parts(
    chain: &Chain,
    stored: &StoredParts,
    numbers: RangeInclusive<u64>,
) -> Result<BTreeSet<u64>, Error> {
    let mut search = PartSearch::new(stored, numbers);
    let mut damaged = BTreeSet::new();

    loop {
        let wanted = search.wanted();
        if wanted.is_empty() {
            damaged.extend(search.damaged());
            return Ok(damaged);
        }

        let read = async |number| Ok::<_, Error>((number, chain.read(number).await?.ok()));
        let mut files = stream::iter(wanted).map(read).buffer_unordered(READS_MAX);
        while let Some((number, file)) = files.try_next().await? {
            damaged.extend(file.is_none().then_some(number));
            search.add(number, file.as_ref().map(|file| &file.point));
        }
    }
}

/// Marks the points on the base of `last` that lack a part.
pub async fn mark_points_without_parts(listing: &mut Listing, last: &Point) -> Result<(), Error> {
    let chain = &listing.chain;
    let Some(base) = last.base.as_ref().filter(|base| base.after < last.number) else {
        return Ok(());
    };

    // Without sums, the search would read every file.
    let first = base.after + 1;
    if !chain.read(first).await?.is_ok_and(|file| file.point.parts_sum.is_some()) {
        return Ok(());
    }

    let stored = chain.list_parts().await?.into_iter().collect();
    for number in points_without_parts(chain, &stored, first..=last.number).await? {
        if !listing.is_broken(number) {
            chain.mark_damaged(number).await?;
            listing.damaged.insert(number);
        }
    }
    Ok(())
}

/// Returns the files in a range that may have been overwritten after the next file was written.
pub fn written_late(listing: &Listing, numbers: RangeInclusive<u64>) -> BTreeSet<u64> {
    let files = listing.files.range(numbers);
    let late = files.filter(|(number, file)| file.modified_ms >= listing.written_ms(*number + 1));
    late.map(|(number, _)| *number).collect()
}

/// Returns those of some files that their next files do not continue.
pub async fn broken_links(
    listing: &Listing,
    mut numbers: BTreeSet<u64>,
) -> Result<BTreeSet<u64>, Error> {
    numbers
        .retain(|number| !listing.is_broken(*number) && listing.files.contains_key(&(number + 1)));
    let wanted: BTreeSet<u64> = numbers.iter().flat_map(|number| [*number, number + 1]).collect();

    let mut checksums = BTreeMap::new();
    let mut broken = BTreeSet::new();
    let mut files =
        stream::iter(wanted).map(|number| listing.chain.read(number)).buffered(READS_MAX);
    while let Some(file) = files.try_next().await? {
        let Ok(file) = file else { continue };

        let previous = file.point.number.wrapping_sub(1);
        if checksums.remove(&previous).is_some_and(|checksum| is_link_broken(checksum, &file.point))
        {
            broken.insert(previous);
        }
        checksums.insert(file.point.number, file.checksum);
    }
    Ok(broken)
}
