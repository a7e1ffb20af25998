//! One simulated node: its disk, its clock, and its process while it runs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use kvcore::decisions::eviction::EvictionTimers;
use kvcore::group::Role;
use kvcore::identity::Incarnation;
use kvcore::read_gate::ReadGate;
use kvcore::snapshot::SnapshotManifest;
use kvcore::{ClusterClock, Generation, GroupId, LogIndex, ReplicaId, SyncId, Term, Time};
use placement::NodeId;

use super::cores::Cores;
use super::digests::WantedDigest;
use super::disk::Disk;
use super::profile::MILLIS;
use super::rebuilds::Rebuild;
use super::slowness::Slowness;
use super::transactions::ProcessTransactions;
use super::world::SimEvent;

/// The wall clock time at which every simulation starts, in Unix milliseconds.
pub const EPOCH_MS: u64 = 1_800_000_000_000;

/// A node's monotonic clock, with a random offset and a constant drift.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The reading at the start of the simulation, in nanoseconds.
    pub offset: u64,
    /// The drift in nanoseconds per microsecond. Negative if the clock is slow.
    pub rate_per_mille: i64,
    /// The simulated times during which the clock stood still, in order.
    pub stops: Vec<Range<u64>>,
}

impl Clock {
    /// Returns the reading at simulated time `now`.
    #[must_use]
    pub fn local(&self, now: u64) -> Time {
        let running = i128::from(now - self.missed_within(0..now));
        let gained = running * i128::from(self.rate_per_mille) / 1000;
        let reading = running + gained + i128::from(self.offset);
        Time::from_nanos(u64::try_from(reading).expect("clocks start far enough from zero"))
    }

    /// Returns the first simulated time, not before `now`, at which the clock shows `reading`.
    #[must_use]
    pub fn sim_time(&self, reading: Time, now: u64) -> u64 {
        let elapsed = i128::from(reading.as_nanos()) - i128::from(self.offset);
        let mut sim_time = elapsed * 1000 / i128::from(1000 + self.rate_per_mille) + 1;
        for stop in &self.stops {
            if sim_time > i128::from(stop.start) + 1 {
                sim_time += i128::from(stop.end - stop.start);
            }
        }
        u64::try_from(sim_time.max(i128::from(now))).unwrap_or(u64::MAX)
    }

    /// Returns for how much of a period the clock stood still.
    #[must_use]
    pub fn missed_within(&self, period: Range<u64>) -> u64 {
        let overlap = |stop: &Range<u64>| {
            stop.end.min(period.end).saturating_sub(stop.start.max(period.start))
        };
        self.stops.iter().map(overlap).sum()
    }

    /// Stops the clock until [`Clock::resume`].
    pub fn stop(&mut self, now: u64) {
        self.stops.push(now..u64::MAX);
    }

    /// Lets the clock run on. Returns the time that it has missed, or 0 if it was running.
    pub fn resume(&mut self, now: u64) -> u64 {
        let Some(stop) = self.stops.last_mut().filter(|stop| stop.end == u64::MAX) else {
            return 0;
        };
        stop.end = now;
        now - stop.start
    }
}

/// A snapshot that this node is receiving.
#[derive(Clone, Debug)]
pub struct IncomingSnapshot {
    pub manifest: SnapshotManifest,
    /// The number of chunks received.
    pub chunks: u32,
    /// The number of failed attempts to fetch a chunk.
    pub failures: u32,
    /// When the core requested it.
    pub since: u64,
}

/// A replica's state at the last audit. The next audit checks the changes since then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedReplica {
    pub replica: ReplicaId,
    pub applied: LogIndex,
    pub commit: LogIndex,
    /// First index of the log.
    pub first: LogIndex,
    pub term: Term,
    pub role: Role,
    /// Whether the replica was leading from outside its configuration.
    pub outside: bool,
    pub generation: Generation,
    pub needs_snapshot: bool,
}

/// A running process.
pub struct Process {
    /// The core of each shard.
    pub core: Cores,
    /// Identifies this start of the data directory.
    pub incarnation: Incarnation,
    /// The peer processes that this process has admitted.
    pub admitted_peers: BTreeMap<NodeId, Incarnation>,
    /// The cluster's clock, as this process sees it.
    pub clock: Arc<ClusterClock>,
    /// Tracks how long other nodes have been down.
    pub eviction: EvictionTimers,
    pub free_space: kvcore::message::FreeSpace,
    /// The read gate of each replica.
    pub gates: BTreeMap<GroupId, Arc<ReadGate>>,
    /// The time at which the last requested sync completes.
    pub sync_ends: u64,
    /// The syncs that have not completed, oldest first.
    pub syncs: VecDeque<SyncId>,
    pub incoming_snapshots: BTreeMap<(GroupId, Generation), IncomingSnapshot>,
    pub rebuilds: BTreeMap<(GroupId, Generation), Rebuild>,
    /// The generations that rebuilds have completed.
    pub rebuilt: BTreeSet<(GroupId, Generation)>,
    /// The digests in progress, oldest first.
    pub digests: Vec<WantedDigest>,
    /// The epoch of the view at the last audit.
    pub epoch: u64,
    /// The state of each replica at the last audit.
    pub observed: BTreeMap<GroupId, ObservedReplica>,
    pub transactions: ProcessTransactions,
}

/// A simulated machine.
pub struct SimNode {
    /// The node's identity. A wiped disk gets a new identity.
    pub id: NodeId,
    pub disk: Disk,
    /// The capacity that the node reports.
    pub disk_bytes: u64,
    pub clock: Clock,
    /// The process, or `None` while the node is down.
    pub process: Option<Process>,
    /// Incremented on every start and crash. Events for an earlier incarnation are dropped.
    pub incarnation: u64,
    /// The events queued while the process is paused, in order. `None` if it is not paused.
    pub(crate) backlog: Option<VecDeque<SimEvent>>,
    /// Syncs hang until this time.
    pub stalled_until: u64,
    pub slowness: Slowness,
    /// The node cannot start before this time.
    pub down_until: u64,
    /// Whether the node and its disk are permanently lost.
    pub lost: bool,
    /// Whether a lost node runs again with its old disk, after its eviction.
    pub has_returned: bool,
    /// The number of times that the disk was wiped.
    pub wipes: u64,
    /// The error of the wall clock.
    pub wall_error_ms: i64,
}

impl SimNode {
    /// Returns the wall clock time in Unix milliseconds.
    #[must_use]
    pub fn wall_ms(&self, now: u64) -> u64 {
        (EPOCH_MS + now / MILLIS).saturating_add_signed(self.wall_error_ms)
    }

    /// Returns whether the process is running and not paused.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.process.is_some() && self.backlog.is_none()
    }
}
