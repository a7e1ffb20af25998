//! Splits `MSET` and `MSETNX` into atomic parts.

use kvcore::partition::Write;
use placement::share_tag;

use crate::call::MultiSet;
use crate::multi::CrossTag;
use crate::multi_key::{Excess, into_parts};
use crate::reply::Reply;

impl MultiSet {
    /// Returns the atomic parts of the command: one by default, or else one for each tag.
    ///
    /// # Errors
    /// The keys have different tags or a part exceeds the limits, and the command must not be split.
    pub fn parts(self, cross_tag: CrossTag, keys_max: usize) -> Result<Vec<Vec<Write>>, Reply> {
        let only_new = self.only_new;
        let writes = self.writes();
        if cross_tag != CrossTag::Atomic
            && !writes.iter().all(|it| share_tag(&it.key, &writes[0].key))
        {
            if only_new {
                return Err(CrossTag::cross_slot_error());
            }
            cross_tag.require_split()?;
        }

        let items = writes.into_iter().map(|it| (cross_tag.group_of(&it.key), it.size(), it));
        let may_divide = cross_tag == CrossTag::Split && !only_new;
        let error = |it: Excess| if only_new { Reply::error(it.describe()) } else { it.reply() };
        into_parts(items, keys_max, may_divide).map_err(error)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvcore::partition::Limits;

    use super::*;

    const KEYS_MAX: usize = Limits::ATOMIC_KEYS_MAX;

    fn multi_set(prefix: &str, keys: usize, value_bytes: usize) -> MultiSet {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let pair = |number| (Bytes::from(format!("{prefix}{number}")), value.clone());
        MultiSet { pairs: (0..keys).map(pair).collect(), only_new: false }
    }

    fn sizes(set: MultiSet, cross_tag: CrossTag, keys_max: usize) -> Result<Vec<usize>, String> {
        let parts = set.parts(cross_tag, keys_max);
        let parts = parts.map_err(|error| error.error_text().unwrap_or_default().to_string())?;
        Ok(parts.iter().map(Vec::len).collect())
    }

    #[test]
    fn a_command_is_atomic_or_rejected_by_default() {
        let atomic = |set, keys_max| sizes(set, CrossTag::Atomic, keys_max);
        assert_eq!(atomic(multi_set("k", KEYS_MAX, 300), KEYS_MAX), Ok(vec![KEYS_MAX]));

        let too_many = atomic(multi_set("k", KEYS_MAX + 1, 1), KEYS_MAX).unwrap_err();
        assert!(too_many.contains("at most 10000 keys") && !too_many.contains("upgrade"));
        let too_large = atomic(multi_set("k", 5, 1 << 20), KEYS_MAX).unwrap_err();
        assert!(too_large.contains("at most 4194304 bytes"));
        let too_early = atomic(multi_set("k", 1001, 1), Limits::BATCH_MAX).unwrap_err();
        assert!(too_early.contains("kvctl upgrade finish"));
    }

    #[test]
    fn only_the_split_setting_divides_a_tag_and_never_for_msetnx() {
        let large = || multi_set("{t}", 5, 1 << 20);
        assert_eq!(sizes(large(), CrossTag::Split, KEYS_MAX), Ok(vec![3, 2]));
        assert!(sizes(large(), CrossTag::Reject, KEYS_MAX).is_err());

        let only_new = MultiSet { only_new: true, ..large() };
        assert!(!sizes(only_new, CrossTag::Split, KEYS_MAX).unwrap_err().contains("split"));
    }

    #[test]
    fn a_divided_command_stores_the_last_value_of_a_repeated_key() {
        let mut set = multi_set("{t}", 1500, 1);
        set.pairs.insert("{t}0".into(), "last".into());
        let only_last = [("{t}0".into(), "last".into())].into();
        let last = MultiSet { pairs: only_last, only_new: false }.writes().pop();

        let parts = set.parts(CrossTag::Split, Limits::BATCH_MAX).unwrap();
        assert_eq!(parts.iter().map(Vec::len).collect::<Vec<_>>(), [1000, 500]);
        assert_eq!(parts[0].first(), last.as_ref());
    }
}
