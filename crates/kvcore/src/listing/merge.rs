//! Merges sorted scan results into one list in ascending or descending key order.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

/// A k-way merge of sorted lists. `S` identifies a list's source, and `T` is the value of each key.
#[derive(Debug)]
pub(super) struct Merge<S, T> {
    /// Whether keys are in descending order.
    reverse: bool,
    lists: Vec<List<S, T>>,
    /// The first key of each non-empty list, with the list's index.
    heads: BTreeSet<(Bytes, usize)>,
    /// Sources whose lists are exhausted but which have more keys.
    exhausted: Vec<(S, Option<Bytes>)>,
}

#[derive(Debug)]
struct List<S, T> {
    items: VecDeque<(Bytes, T)>,
    /// The source that has more keys, and the key to continue after.
    rest: Option<(S, Option<Bytes>)>,
}

/// The next step of a merge.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next<S, T> {
    /// The next key and its value.
    Item(Bytes, T),
    /// The caller must first fetch more keys from this source, after this key, and add them.
    Refill(S, Option<Bytes>),
    /// All sources are exhausted.
    End,
}

impl<S, T> Merge<S, T> {
    /// Creates a merge of ascending lists, or of descending lists if `reverse` is set.
    pub fn new(reverse: bool) -> Self {
        Self { reverse, lists: Vec::new(), heads: BTreeSet::new(), exhausted: Vec::new() }
    }

    /// Adds a list. If its source has more keys, `rest` is the source and the key to continue
    /// after.
    pub fn add(&mut self, items: Vec<(Bytes, T)>, rest: Option<(S, Option<Bytes>)>) {
        match items.first() {
            Some((key, _)) => {
                self.heads.insert((key.clone(), self.lists.len()));
                self.lists.push(List { items: items.into(), rest });
            }
            None => self.exhausted.extend(rest),
        }
    }

    pub fn next(&mut self) -> Next<S, T> {
        if let Some((from, after)) = self.exhausted.pop() {
            return Next::Refill(from, after);
        }
        let head = if self.reverse { self.heads.pop_last() } else { self.heads.pop_first() };
        let Some((_, index)) = head else { return Next::End };
        let list = &mut self.lists[index];
        let (key, item) = list.items.pop_front().expect("a list in heads is not empty");
        match list.items.front() {
            Some((next, _)) => {
                self.heads.insert((next.clone(), index));
            }
            None => self.exhausted.extend(list.rest.take()),
        }
        Next::Item(key, item)
    }

    /// Whether there may be more keys.
    pub fn has_more(&self) -> bool {
        !self.heads.is_empty() || !self.exhausted.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn all_keys_are_returned_once_and_in_order(
            lists in vec(btree_set(any::<u16>(), 0..40), 0..8),
            share in 1_usize..5,
            reverse in any::<bool>(),
        ) {
            // The list's index is appended, so that each key is in only one list.
            let key_in = |index: usize, key: u16| -> Bytes {
                [&key.to_be_bytes()[..], &[u8::try_from(index).unwrap()]].concat().into()
            };
            let mut lists: Vec<Vec<Bytes>> = (0..).zip(&lists)
                .map(|(index, keys)| keys.iter().map(|key| key_in(index, *key)).collect())
                .collect();
            let order = |one: &Bytes, other: &Bytes| if reverse { other.cmp(one) } else { one.cmp(other) };
            lists.iter_mut().for_each(|list| list.sort_by(order));
            let mut merge = Merge::new(reverse);
            let fill = |merge: &mut Merge<usize, ()>, from: usize, after: Option<Bytes>| {
                let mut remaining = lists[from].iter().filter(|key| after.as_ref().is_none_or(|it| order(key, it).is_gt()));
                let items: Vec<_> = remaining.by_ref().take(share).map(|key| (key.clone(), ())).collect();
                let more = remaining.next().is_some();
                let last = items.last().map(|(key, ())| key.clone()).or(after);
                merge.add(items, more.then_some((from, last)));
            };
            (0..lists.len()).for_each(|from| fill(&mut merge, from, None));
            let mut found = Vec::new();
            loop {
                match merge.next() {
                    Next::Item(key, ()) => found.push(key),
                    Next::Refill(from, after) => fill(&mut merge, from, after),
                    Next::End => break,
                }
            }
            let mut all = lists.concat();
            all.sort_by(order);
            prop_assert_eq!(found, all);
            prop_assert!(!merge.has_more());
        }
    }
}
