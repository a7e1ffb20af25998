//! Estimates which keys a node's recent transactions have used most.

/// The number of counters. All are halved after as many uses, so the average is below two.
const COUNTERS: usize = 4096;
/// Counts seldom differ by a quarter and this much more by chance.
const LEAD_MIN: u32 = 8;

/// A counter for each bucket of key hashes.
#[derive(Debug)]
pub(super) struct Popularity {
    counts: Vec<u32>,
    uses: usize,
}

impl Default for Popularity {
    fn default() -> Self {
        Self { counts: vec![0; COUNTERS], uses: 0 }
    }
}

impl Popularity {
    /// Counts a use of each key hash. Returns the label of a key that is clearly more popular than the
    /// keys with other labels. In a close race, nodes would choose different homes, and their
    /// transactions would keep wounding each other.
    pub fn count<T: Copy + Eq>(&mut self, keys: impl IntoIterator<Item = (T, u64)>) -> Option<T> {
        if self.uses >= COUNTERS {
            self.uses = 0;
            self.counts.iter_mut().for_each(|count| *count /= 2);
        }
        let count = |(label, hash): (T, u64)| {
            let count = &mut self.counts[hash as usize % COUNTERS];
            *count += 1;
            self.uses += 1;
            (label, *count)
        };
        let counts: Vec<_> = keys.into_iter().map(count).collect();
        let (label, first) = *counts.iter().max_by_key(|(_, count)| *count)?;
        let second = counts.iter().filter(|(it, _)| *it != label).map(|(_, count)| *count).max()?;
        (first >= second + second / 4 + LEAD_MIN).then_some(label)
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
        (1..30_000).for_each(|other| _ = count(&[other]));
        assert_eq!(count(&[0, 1]), None);
    }

    #[test]
    fn neither_of_two_almost_equally_popular_keys_is_chosen() {
        let mut popularity = Popularity::default();
        for round in 0..1000 {
            let chosen = popularity.count([('a', 0), ('b', if round % 10 == 0 { 2 } else { 1 })]);
            assert!(chosen.is_none() || round % 10 == 0);
        }
    }
}
