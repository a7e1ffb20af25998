//! Everything that a run found out, as it stands in the JSON file from which the page is made.

use std::time::Duration;

use clap::ValueEnum;
use loadgen::{Latency, Moment, Schedule};
use serde::{Deserialize, Serialize};

use crate::cluster::System;
use crate::machine::{Machine, SyncTime};

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// Small values, many clients and one: ringkv, etcd and Redis Cluster.
    Compare,
    /// The workloads A, B and C of YCSB: ringkv, etcd and Redis Cluster.
    Ycsb,
    /// ringkv with values of 16 bytes to 1 MiB.
    ValueSize,
    /// ringkv with 1 to 1024 clients.
    Clients,
    /// ringkv with 64 to 4096 partitions.
    Partitions,
    /// ringkv with more data than its cache holds.
    Cache,
    /// ringkv while a node joins, drains, or is killed.
    Changes,
    /// ringkv and Kvrocks with more data than memory. Runs only if named; see --case.
    Large,
    /// ringkv while data moves, and with thousands of partitions. Runs only if named; see --case.
    Scale,
    /// CPU time per request against an earlier release, and with shards. Runs only if named; see --case.
    Cpu,
}

/// A case of the parts `large`, `scale` and `cpu`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// Writes that must read cold keys, with 1 ms added to each disk read.
    SlowReads,
    /// Gets at ten times the keys, with the same cache.
    Gets,
    /// Listings after many keys were deleted or have expired.
    Listing,
    /// Deleting all keys on a full disk. Needs root.
    FullDisk,
    /// Bytes written to disk for new 16 KiB values.
    Written,
    /// Overwriting faster than a rate-limited compaction can follow.
    Overwrite,
    /// How fast a node joins an idle cluster.
    Join,
    /// What clients notice of a join, a drain, a scrub and a backup.
    Background,
    /// The cost of 4,096 partitions against 256.
    ManyPartitions,
    /// Small values against the programs in --baseline, and against etcd.
    Baseline,
    /// Eight shards against one.
    Shards,
}

impl Case {
    /// The part that it belongs to.
    pub fn part(self) -> Part {
        match self {
            Self::Join | Self::Background | Self::ManyPartitions => Part::Scale,
            Self::Baseline | Self::Shards => Part::Cpu,
            Self::SlowReads
            | Self::Gets
            | Self::Listing
            | Self::FullDisk
            | Self::Written
            | Self::Overwrite => Part::Large,
        }
    }

    /// Its heading.
    pub fn title(self) -> &'static str {
        match self {
            Self::SlowReads => "Writes to cold keys with 1 ms disk reads",
            Self::Gets => "Gets at ten times the keys",
            Self::Listing => "Listings after mass deletion and expiry",
            Self::FullDisk => "A full disk, everything deleted",
            Self::Written => "Bytes written for new 16 KiB values",
            Self::Overwrite => "Overwriting faster than compaction",
            Self::Join => "A node joins an idle cluster",
            Self::Background => "Background work at 20% of the peak load",
            Self::ManyPartitions => "4,096 partitions against 256",
            Self::Baseline => "Requests against an earlier release",
            Self::Shards => "Eight shards against one",
        }
    }
}

/// One result of a case.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Figure {
    /// The case that it belongs to.
    pub case: Case,
    /// What was measured.
    pub name: String,
    /// The result, with its unit.
    pub value: String,
    /// The bar that it is held to. Figures that only give context have none.
    pub bar: Option<Bar>,
}

/// A target for a figure.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Bar {
    /// The target in words.
    pub text: String,
    /// Whether the figure meets it.
    pub is_met: bool,
}

impl Bar {
    /// `met` or `MISSED`.
    pub fn verdict(&self) -> &'static str {
        if self.is_met { "met" } else { "MISSED" }
    }
}

/// The results of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Results {
    /// When it began.
    pub began: String,
    /// Where it ran.
    pub machine: Machine,
    /// How much was measured.
    pub effort: Effort,
    /// What was measured, with its version.
    pub systems: Vec<(System, String)>,
    /// What was left out, and why.
    pub left_out: Vec<String>,
    /// The disk at the beginning and at the end.
    pub sync_times: Vec<SyncTime>,
    /// How fast the disk takes a long file.
    pub disk_bytes_per_second: f64,
    /// Clusters that did nothing.
    pub idle: Vec<Idle>,
    /// Loads, in the order in which they were put on.
    pub samples: Vec<Sample>,
    /// Syncs of Redis for each put, which it does not tell itself.
    pub redis_syncs: Option<f64>,
    /// Changes under load.
    pub changes: Vec<Change>,
    /// Results of the cases.
    #[serde(default)]
    pub figures: Vec<Figure>,
}

/// How much is measured.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Effort {
    /// How often each load is repeated where systems are compared.
    pub rounds: usize,
    /// How often each load is repeated on ringkv alone.
    pub rounds_alone: usize,
    /// How long each load lasts.
    pub duration: Duration,
    /// Keys of small values.
    pub keys: u64,
    /// Keys of 1,000 bytes in the clusters that change, and in those with a small cache.
    pub keys_of_data: u64,
    /// How long a load goes on before and after a change.
    pub calm: Duration,
}

impl Effort {
    /// For results to rely on.
    pub const FULL: Self = Self {
        rounds: 5,
        rounds_alone: 3,
        duration: Duration::from_secs(3),
        keys: 100_000,
        keys_of_data: 400_000,
        calm: Duration::from_secs(15),
    };
    /// For a first impression.
    pub const QUICK: Self = Self {
        rounds: 3,
        rounds_alone: 1,
        duration: Duration::from_secs(1),
        keys: 10_000,
        keys_of_data: 60_000,
        calm: Duration::from_secs(6),
    };

    /// One load after the other in each client, for the usual time.
    pub fn schedule(self) -> Schedule {
        Schedule::Closed(self.duration)
    }
}

/// A cluster that has nothing to do.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Idle {
    /// What ran.
    pub system: System,
    /// Partitions of ringkv.
    pub partitions: Option<u32>,
    /// Processor time of all servers per second, as a share of one core.
    pub processor_share: f64,
    /// Memory of all servers.
    pub resident_bytes: u64,
}

/// One load on one cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// What it belongs to.
    pub part: Part,
    /// What bore it.
    pub system: System,
    /// Its name.
    pub load: String,
    /// What the part varies: bytes, clients, partitions, or the cache's share of the data.
    pub varied: f64,
    /// Operations that succeeded, per second.
    pub per_second: f64,
    /// Latency of reads in microseconds.
    pub gets: Option<Latency>,
    /// Latency of writes in microseconds.
    pub puts: Option<Latency>,
    /// Operations that failed.
    pub failures: u64,
    /// What an operation cost.
    pub cost: Cost,
    /// Share of the machine's processors that neither the servers nor the load generator used.
    pub others_share: f64,
}

/// What one operation took on average, of all servers together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Cost {
    /// Microseconds of processor time of the servers.
    pub server_micros: f64,
    /// Microseconds of processor time of the load generator.
    pub client_micros: f64,
    /// Bytes that the servers wrote to disk.
    pub written_bytes: f64,
    /// How often servers waited for the disk; none if they do not tell.
    pub syncs: Option<f64>,
}

/// A change of the cluster while clients went on at a constant rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Change {
    /// What happened.
    pub name: String,
    /// Operations started per second.
    pub rate: f64,
    /// The course of latency.
    pub timeline: Vec<Moment>,
    /// Seconds from the start of the load at which the change began and ended.
    pub span: (f64, f64),
    /// The reads that were due before the change, meanwhile and afterwards.
    pub gets: [Moment; 3],
    /// The same of the writes.
    pub puts: [Moment; 3],
    /// Bytes that were copied between nodes.
    pub copied_bytes: u64,
    /// Memory of all nodes before, and the most that they held meanwhile.
    pub resident_bytes: (u64, u64),
}

/// The middle of repeated measurements, and how far they lie apart.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    /// The median.
    pub median: f64,
    /// The smallest.
    pub low: f64,
    /// The largest.
    pub high: f64,
}

impl Spread {
    /// Of some values; nothing if there are none.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let (low, high) = (*values.first()?, *values.last()?);
        let half = values.len() / 2;
        let median = match values.len() % 2 {
            0 => (values[half - 1] + values[half]) / 2.0,
            _ => values[half],
        };
        Some(Self { median, low, high })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_lies_in_the_middle() {
        let spread = |values: &[f64]| Spread::of(values.iter().copied());
        assert_eq!(spread(&[]), None);
        assert_eq!(spread(&[3.0]), Some(Spread { median: 3.0, low: 3.0, high: 3.0 }));
        assert_eq!(spread(&[9.0, 1.0, 2.0]), Some(Spread { median: 2.0, low: 1.0, high: 9.0 }));
        assert_eq!(spread(&[4.0, 1.0, 2.0, 9.0]).map(|it| it.median), Some(3.0));
    }
}
