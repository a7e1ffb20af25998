//! The difference between two values, so that the log need not carry what is unchanged.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The encoded size of an edit without its inserted bytes.
const EDIT_BYTES: usize = 16;
/// A differing span of up to this size is replaced whole.
const SPAN_BYTES_MAX: usize = 512;
/// A longer span is split at a block of this size that both values have.
const BLOCK_BYTES: usize = 64;
/// How far from its old position a block is searched for.
const SHIFT_BYTES_MAX: usize = 4 << 10;
/// Bounds the time for values that differ everywhere.
const SEARCHES_MAX: usize = 128;

/// Edits in ascending order. The rest of the value is kept.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Patch(Vec<Edit>);

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Edit {
    /// The unchanged bytes since the previous edit.
    kept: u32,
    removed: u32,
    inserted: Bytes,
}

impl Patch {
    /// Returns a patch that turns `before` into `after`. It need not be the smallest.
    #[must_use]
    pub fn between(before: &[u8], after: &[u8]) -> Self {
        let mut diff = Diff::default();
        diff.compare(before, after);
        Self(diff.edits)
    }

    /// Applies the patch. Edits beyond the end of the value are applied at its end.
    #[must_use]
    pub fn apply(&self, value: &Bytes) -> Bytes {
        if self.0.is_empty() {
            return value.clone();
        }

        let mut patched = Vec::with_capacity(value.len() + self.size());
        let mut rest = &value[..];
        for edit in &self.0 {
            let (kept, later) = rest.split_at(rest.len().min(edit.kept as usize));
            patched.extend_from_slice(kept);
            patched.extend_from_slice(&edit.inserted);
            rest = later.get(edit.removed as usize..).unwrap_or_default();
        }

        patched.extend_from_slice(rest);
        patched.into()
    }

    /// Returns the encoded size of the edits.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.iter().map(|edit| EDIT_BYTES + edit.inserted.len()).sum()
    }
}

#[derive(Default)]
struct Diff {
    edits: Vec<Edit>,
    /// The unchanged bytes since the last edit.
    kept: usize,
    searches: usize,
}

impl Diff {
    fn compare(&mut self, before: &[u8], after: &[u8]) {
        let prefix = common_prefix(before, after);
        let suffix = common_suffix(&before[prefix..], &after[prefix..]);
        let removed = &before[prefix..before.len() - suffix];
        let inserted = &after[prefix..after.len() - suffix];

        self.kept += prefix;
        if let Some((old, new)) = self.find_common_block(removed, inserted) {
            self.compare(&removed[..old], &inserted[..new]);
            self.compare(&removed[old..], &inserted[new..]);
        } else if !removed.is_empty() || !inserted.is_empty() {
            self.replace(removed.len(), inserted);
        }
        self.kept += suffix;
    }

    /// Returns the positions of a block in both spans.
    fn find_common_block(&mut self, before: &[u8], after: &[u8]) -> Option<(usize, usize)> {
        if before.len().min(after.len()) <= SPAN_BYTES_MAX || self.searches == SEARCHES_MAX {
            return None;
        }
        self.searches += 1;

        // The middle may be an edit itself.
        [before.len() / 2, before.len() / 3].into_iter().find_map(|old| {
            let block = &before[old..old + BLOCK_BYTES];
            let mut nearby =
                (0..SHIFT_BYTES_MAX).flat_map(|shift| [old + shift, old.saturating_sub(shift)]);
            let new = nearby.find(|&new| after.get(new..new + BLOCK_BYTES) == Some(block))?;
            Some((old, new))
        })
    }

    fn replace(&mut self, removed: usize, inserted: &[u8]) {
        let narrow = |bytes: usize| u32::try_from(bytes).expect("a value is smaller than 4 GiB");
        self.edits.push(Edit {
            kept: narrow(std::mem::take(&mut self.kept)),
            removed: narrow(removed),
            inserted: Bytes::copy_from_slice(inserted),
        });
    }
}

/// Compares whole blocks first, because a loop over bytes is not vectorized.
fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let blocks = [one, other].map(|bytes| bytes.as_chunks::<BLOCK_BYTES>().0);
    let skipped = BLOCK_BYTES * equal_count(blocks.map(|blocks| blocks.iter()));
    skipped + equal_count([one, other].map(|bytes| bytes[skipped..].iter()))
}

fn common_suffix(one: &[u8], other: &[u8]) -> usize {
    let blocks = [one, other].map(|bytes| bytes.as_rchunks::<BLOCK_BYTES>().1);
    let skipped = BLOCK_BYTES * equal_count(blocks.map(|blocks| blocks.iter().rev()));
    skipped + equal_count([one, other].map(|bytes| bytes[..bytes.len() - skipped].iter().rev()))
}

fn equal_count<T: PartialEq>([one, other]: [impl Iterator<Item = T>; 2]) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec;

    #[test]
    fn golden_bytes() {
        let golden =
            [1, 1, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, b'X'];
        assert_eq!(codec::encode(&Patch::between(b"abcdef", b"abcXf")), golden);
    }

    #[test]
    fn the_common_ends_are_exact_at_every_position_in_a_block() {
        let zeros = [0; 3 * BLOCK_BYTES + 5];
        for at in 0..zeros.len() {
            let mut changed = zeros;
            changed[at] = 1;

            assert_eq!(common_prefix(&zeros, &changed), at);
            assert_eq!(common_suffix(&zeros, &changed), zeros.len() - at - 1);
            assert_eq!(common_prefix(&zeros[..at], &zeros), at);
            assert_eq!(common_suffix(&zeros, &zeros[..at]), at);
        }
    }

    #[test]
    fn distant_changes_make_a_small_patch() {
        let before: String = (0..10_000).map(|number| format!("field{number}=value,")).collect();
        let after =
            before.replace("field17=value", "field17=longer value").replace("field9000=value,", "");

        assert!(Patch::between(before.as_bytes(), after.as_bytes()).size() < 100);
    }

    #[test]
    fn a_patch_for_a_longer_value_is_applied_at_the_end() {
        assert_eq!(Patch::between(b"abcdef", b"abcXf").apply(&"a".into()), "aX");
    }

    proptest! {
        #[test]
        fn a_patch_turns_one_value_into_the_other(
            period in 1..5000_usize,
            edits in prop::collection::vec((0..5000_usize, 0..700_usize, 0..700_usize), 0..6),
        ) {
            let before: Vec<u8> = (0..5000).map(|at| ((at % period).pow(2) / 7) as u8).collect();
            let mut after = before.clone();
            for (at, removed, inserted) in edits {
                let range = at.min(after.len())..(at + removed).min(after.len());
                after.splice(range, vec![at as u8; inserted]);
            }

            prop_assert_eq!(Patch::between(&before, &after).apply(&before.into()), after);
        }
    }
}
