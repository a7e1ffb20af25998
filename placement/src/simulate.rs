//! Simulates a load on a placement: its balance, the data that a membership change moves, and how
//! the ring compares with other schemes.
//!
//! This module is pure, like the rest of the crate. Keys arrive one at a time as [`Sample`]s and
//! are folded into a [`Tally`]. Key generation, files, threads and clocks belong to the caller. All
//! sums are integers, so the result does not depend on the order in which samples arrive or tallies
//! are merged.
//!
//! A ring treats all keys of a partition alike, so [`PartitionLoads`] is sufficient to summarize
//! any number of keys. [`proof`] checks this key by key against the plain ring rule.
//!
//! A simulation measures one outcome, and [`theory`] gives the expectation over all outcomes.
//! Neither is a bound.
//!
//! Reading order: [`fleet`], [`spread`], [`theory`], [`sweep`], [`change`], [`proof`],
//! [`strategy`], [`hot_key`], [`cache`].

pub mod fleet;

pub mod spread;

pub mod theory;

pub mod sweep;

pub mod change;

pub mod proof;

pub mod strategy;

pub mod hot_key;

pub mod cache;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::iter::Sum;
use std::ops::{Add, AddAssign};

use crate::hash::PartitionBits;
use crate::ids::PartitionId;

pub use fleet::{FleetSpec, RingRules, SimulateError};
pub use spread::{Spread, loads_of};

/// The load of a key, a partition or a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Load {
    /// Number of keys.
    pub keys: u64,
    /// Total size of the values, in bytes.
    pub bytes: u64,
    /// Requests, in thousandths. Integers give the same sum in any order.
    pub millirequests: u64,
}

/// One of the three dimensions of a [`Load`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Measure {
    /// The number of keys.
    Keys,
    /// The size of the values.
    Bytes,
    /// The number of requests.
    Requests,
}

impl Measure {
    /// All measures.
    pub const ALL: [Self; 3] = [Self::Keys, Self::Bytes, Self::Requests];

    /// Returns the measure's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Bytes => "bytes",
            Self::Requests => "requests",
        }
    }
}

impl Load {
    /// Returns the value of one measure.
    pub const fn get(self, measure: Measure) -> u64 {
        match measure {
            Measure::Keys => self.keys,
            Measure::Bytes => self.bytes,
            Measure::Requests => self.millirequests,
        }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.millirequests += other.millirequests;
    }
}

impl Add for Load {
    type Output = Self;

    fn add(mut self, other: Self) -> Self {
        self += other;
        self
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        loads.fold(Self::default(), Add::add)
    }
}

/// A key, or a number of requests for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sample {
    /// Hash of the key.
    pub hash: u64,
    /// The load that the sample adds.
    pub load: Load,
}

/// An accumulator of samples. Partial tallies are merged at the end.
pub trait Tally: Sized {
    /// Adds a sample.
    fn add(&mut self, sample: &Sample);

    /// Adds the counts of another partial tally.
    fn merge(&mut self, other: Self);
}

/// The load of every partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionLoads {
    bits: PartitionBits,
    loads: Box<[Load]>,
}

impl PartitionLoads {
    /// Creates a table with zero load for every partition.
    pub fn new(bits: PartitionBits) -> Self {
        Self { bits, loads: vec![Load::default(); bits.count() as usize].into_boxed_slice() }
    }

    /// Returns the number of hash bits that select a partition.
    pub fn partition_bits(&self) -> PartitionBits {
        self.bits
    }

    /// Returns the load of a partition, or zero if the partition is out of range.
    pub fn get(&self, partition: PartitionId) -> Load {
        self.loads.get(partition.as_usize()).copied().unwrap_or_default()
    }

    /// Adds `load` to a partition. Returns false and changes nothing if the partition is out of
    /// range.
    pub fn add_to(&mut self, partition: PartitionId, load: Load) -> bool {
        let slot = self.loads.get_mut(partition.as_usize());
        slot.map(|slot| *slot += load).is_some()
    }

    /// Returns the total load of all partitions.
    pub fn total(&self) -> Load {
        self.loads.iter().copied().sum()
    }
}

impl Tally for PartitionLoads {
    fn add(&mut self, sample: &Sample) {
        self.loads[self.bits.partition_of(sample.hash).as_usize()] += sample.load;
    }

    fn merge(&mut self, other: Self) {
        assert_eq!(self.bits, other.bits, "merged tallies have the same partitions");
        for (load, more) in self.loads.iter_mut().zip(other.loads) {
            *load += more;
        }
    }
}
