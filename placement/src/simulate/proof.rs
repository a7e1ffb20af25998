//! Checks, key by key, that exactly the keys in the ring diff change owners.

use super::change::Transition;
use super::{Sample, Tally};

/// Evaluates the plain ring rule for each key in both rings, and compares the result with the diff.
/// The rule walks the tokens and uses neither partition tables nor diffs, so it exposes errors in
/// both.
#[derive(Debug, Clone)]
pub struct Proof<'a> {
    transition: &'a Transition,
    /// Whether each partition is in the diff.
    differs: Vec<bool>,
    /// Keys checked.
    pub keys: u64,
    /// Keys whose owners or primary differ between the rings.
    pub moved: u64,
    /// Keys outside the diff that moved. Must be zero.
    pub moved_outside: u64,
    /// Keys inside the diff that did not move. Must be zero.
    pub stayed_inside: u64,
}

impl<'a> Proof<'a> {
    /// Creates a proof with no keys checked.
    pub fn new(transition: &'a Transition) -> Self {
        let partitions = transition.before.partition_bits().count() as usize;
        let mut differs = vec![false; partitions];
        for change in &transition.diff.partitions {
            differs[change.partition.as_usize()] = true;
        }
        Self { transition, differs, keys: 0, moved: 0, moved_outside: 0, stayed_inside: 0 }
    }

    /// Returns whether every checked key agrees with the diff.
    pub fn holds(&self) -> bool {
        self.moved_outside == 0 && self.stayed_inside == 0
    }
}

impl Tally for Proof<'_> {
    fn add(&mut self, sample: &Sample) {
        let mut before = self.transition.before.walk_owners(sample.hash);
        let mut after = self.transition.after.walk_owners(sample.hash);
        let primary_stays = before.first() == after.first();
        before.sort_unstable();
        after.sort_unstable();
        let moves = !primary_stays || before != after;
        let partition = self.transition.before.partition_bits().partition_of(sample.hash);
        let differs = self.differs[partition.as_usize()];
        self.keys += 1;
        self.moved += u64::from(moves);
        self.moved_outside += u64::from(moves && !differs);
        self.stayed_inside += u64::from(!moves && differs);
    }

    fn merge(&mut self, other: Self) {
        self.keys += other.keys;
        self.moved += other.moved;
        self.moved_outside += other.moved_outside;
        self.stayed_inside += other.stayed_inside;
    }
}
