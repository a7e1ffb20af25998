//! Estimates which keys a node's recent transactions have used most.

/// The number of counters. All are halved after as many uses, so the average is below two.
const COUNTERS: usize = 4096;
/// Uniformly chosen keys do not reach this count by chance.
const POPULAR_MIN: u16 = 16;

/// A counter for each bucket of key hashes.
#[derive(Debug)]
pub(super) struct Popularity {
    counts: Vec<u16>,
    uses: usize,
}

impl Default for Popularity {
    fn default() -> Self {
        Self { counts: vec![0; COUNTERS], uses: 0 }
    }
}

impl Popularity {
    /// Counts a use of each key hash. Returns the label of the most popular key, if any is popular.
    /// The last key wins a tie.
    pub fn count<T>(&mut self, keys: impl IntoIterator<Item = (T, u64)>) -> Option<T> {
        if self.uses >= COUNTERS {
            self.uses = 0;
            self.counts.iter_mut().for_each(|count| *count /= 2);
        }
        let count = |(label, hash): (T, u64)| {
            let count = &mut self.counts[hash as usize % COUNTERS];
            (*count, self.uses) = (count.saturating_add(1), self.uses + 1);
            (*count >= POPULAR_MIN).then_some((label, *count))
        };
        keys.into_iter().filter_map(count).max_by_key(|(_, count)| *count).map(|(label, _)| label)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_popular_only_while_it_is_used_often() {
        let mut popularity = Popularity::default();
        let mut count = |keys: &[u64]| popularity.count(keys.iter().map(|it| (*it, *it)));
        let chosen: Vec<_> = (1..100).map(|other| count(&[0, other])).collect();
        assert_eq!((chosen[0], chosen[98]), (None, Some(0)));
        (1..20_000).for_each(|other| _ = count(&[other]));
        assert_eq!(count(&[0, 1]), None);
    }
}
