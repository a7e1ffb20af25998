//! The layers of a range, which are a base chunk and its patches: merging them, and choosing what
//! to write after a change.

use std::cmp::Ordering;

use xxhash_rust::xxh3::xxh3_64;

use crate::item::Item;
use crate::position::Range;

/// What to write for a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing: the existing chunks are up to date.
    Unchanged,
    /// A new patch on top of the first `after` chunks.
    Patch {
        /// The number of existing chunks that stay in use.
        after: usize,
        /// The changes relative to those chunks.
        items: Vec<Item>,
    },
    /// All records, as a new base chunk.
    Full,
}

/// Merges `layers`, oldest first, into the records of `range`. The layers may extend beyond the
/// range.
#[must_use]
pub fn merge(range: Range, layers: &[Vec<Item>]) -> Vec<Item> {
    let mut records: Vec<Item> = Vec::new();
    for layer in layers {
        let from = layer.partition_point(|item| item.position() < range.start());
        let to = match range.end() {
            Some(end) => layer.partition_point(|item| item.position() < end),
            None => layer.len(),
        };
        let newer = &layer[from..to];
        let mut merged = Vec::with_capacity(records.len() + newer.len());
        join(&records, newer, |before, now| merged.extend(now.or(before).cloned()));
        merged.retain(Item::is_present);
        records = merged;
    }
    records
}

/// Returns the patch from `before` to `now`: the new or changed records, and tombstones for the
/// deleted keys.
#[must_use]
pub fn difference(before: &[Item], now: &[Item]) -> Vec<Item> {
    let mut items = Vec::new();
    join(before, now, |before, now| match (before, now) {
        (Some(before), Some(now)) if before == now => {}
        (_, Some(now)) => items.push(now.clone()),
        (Some(before), None) => items.push(Item::new(before.key(), None)),
        (None, None) => {}
    });
    items
}

/// Decides what to write so that a range holds the records `now`.
///
/// A new patch absorbs the preceding patches that are no larger, so there are few patches and each
/// record is rewritten only a few times. The range is rewritten in full once its patches reach a
/// threshold between a quarter and three quarters of its size. The threshold varies by range, so
/// that the rewrites do not all fall on the same day.
#[must_use]
pub fn change(range: Range, layers: &[Vec<Item>], now: &[Item]) -> Change {
    let Some(base) = layers.first() else { return Change::Full };
    let mut items = difference(&merge(range, layers), now);
    if items.is_empty() {
        return Change::Unchanged;
    }
    let mut after = layers.len();
    let mut bytes = size(&items);
    while after > 1 && size(&layers[after - 1]) <= bytes {
        after -= 1;
        bytes += size(&layers[after]);
    }
    if after < layers.len() {
        items = difference(&merge(range, &layers[..after]), now);
    }
    let patches = size(&items) + layers[1..after].iter().map(|it| size(it)).sum::<usize>();
    let sixteenths = 4 + (xxh3_64(range.to_string().as_bytes()) % 9) as usize;
    // A base chunk written for a larger range may be shared by its halves, but not by its quarters.
    let in_range = base.iter().filter(|item| range.contains(item.position())).count();
    let is_shared_by_many = in_range * 3 < base.len();
    if patches * 16 > size(now) * sixteenths || is_shared_by_many {
        return Change::Full;
    }
    Change::Patch { after, items }
}

fn size(items: &[Item]) -> usize {
    items.iter().map(|item| item.as_bytes().len()).sum()
}

/// Merge-joins two sorted lists, and calls `visit` with each side's item for every key.
fn join<'a>(
    left: &'a [Item],
    right: &'a [Item],
    mut visit: impl FnMut(Option<&'a Item>, Option<&'a Item>),
) {
    let mut left = left.iter().peekable();
    let mut right = right.iter().peekable();
    loop {
        let order = match (left.peek(), right.peek()) {
            (None, None) => return,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(left), Some(right)) => left.order(right),
        };
        match order {
            Ordering::Less => visit(left.next(), None),
            Ordering::Greater => visit(None, right.next()),
            Ordering::Equal => visit(left.next(), right.next()),
        }
    }
}
