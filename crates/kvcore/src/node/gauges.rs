//! Atomic counters through which the shards of a node share state without waking each other.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use crate::flow::log_space::RetainedLogs;
use crate::message::LedPartitions;
use crate::shards::{ShardId, Shards};
use crate::time::Time;

/// One shard's handle to the gauges of its node. A shard writes its own gauge and reads all gauges.
#[derive(Clone, Debug)]
pub(super) struct Gauges {
    own: usize,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    shards: Vec<Gauge>,
    is_scrubbing: AtomicBool,
}

/// One shard's counters, aligned so that no two shards write to the same cache line. Times are in
/// nanoseconds.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Gauge {
    /// When the oldest pending sync was requested; 0 if no sync is pending.
    syncing_since: AtomicU64,
    synced_at: AtomicU64,
    typical_sync: AtomicU64,
    unapplied_bytes: AtomicU64,
    retained_bytes: AtomicU64,
    longest_log_bytes: AtomicU64,
    led: AtomicU32,
    under_replicated: AtomicU32,
    backlog: AtomicU64,
    /// The send time of the control update whose election timeout the shard uses.
    timeout_as_of: AtomicU64,
    /// The end of the promises not to vote that the shard made under longer timeouts.
    promised_until: AtomicU64,
}

impl Gauges {
    /// Creates a node's gauges, and returns a handle for each shard.
    pub fn of_all(shards: Shards) -> impl Iterator<Item = (ShardId, Self)> {
        let gauges = shards.all().map(|_| Gauge::default()).collect();
        let shared = Arc::new(Shared { shards: gauges, is_scrubbing: AtomicBool::new(false) });
        shards.all().map(move |own| (own, Self { own: own.into(), shared: Arc::clone(&shared) }))
    }

    fn own(&self) -> &Gauge {
        &self.shared.shards[self.own]
    }

    /// Returns the gauges of all shards except the first, which runs the control.
    fn others(&self) -> &[Gauge] {
        &self.shared.shards[1..]
    }

    pub fn set_syncing_since(&self, since: Option<Time>) {
        self.own().syncing_since.store(since.map_or(0, |it| it.as_nanos().max(1)), Relaxed);
    }

    /// Returns when the node's oldest pending sync was requested.
    pub fn syncing_since(&self) -> Option<Time> {
        let all = self.shared.shards.iter().map(|it| it.syncing_since.load(Relaxed));
        all.filter(|since| *since > 0).min().map(Time::from_nanos)
    }

    pub fn set_typical_sync(&self, typical: Duration, last: Time) {
        self.own().typical_sync.store((Time::ZERO + typical).as_nanos(), Relaxed);
        self.own().synced_at.store(last.as_nanos(), Relaxed);
    }

    /// Returns the typical sync latency of the shard that synced last, if that shard synced after
    /// `last`.
    pub fn typical_sync_after(&self, last: Time) -> Option<Duration> {
        let newest = self.shared.shards.iter().max_by_key(|it| it.synced_at.load(Relaxed))?;
        let is_newer = newest.synced_at.load(Relaxed) > last.as_nanos();
        is_newer.then(|| Duration::from_nanos(newest.typical_sync.load(Relaxed)))
    }

    pub fn set_unapplied_bytes(&self, bytes: u64) {
        self.own().unapplied_bytes.store(bytes, Relaxed);
    }

    /// Returns the bytes of committed but unapplied entries on all shards except the first.
    pub fn others_unapplied_bytes(&self) -> u64 {
        self.others().iter().map(|it| it.unapplied_bytes.load(Relaxed)).sum()
    }

    pub fn set_retained(&self, logs: RetainedLogs) {
        self.own().retained_bytes.store(logs.bytes, Relaxed);
        self.own().longest_log_bytes.store(logs.longest_bytes, Relaxed);
    }

    /// Returns the retained logs of all shards.
    pub fn retained(&self) -> RetainedLogs {
        let logs = self.shared.shards.iter().map(|it| RetainedLogs {
            bytes: it.retained_bytes.load(Relaxed),
            longest_bytes: it.longest_log_bytes.load(Relaxed),
        });
        logs.fold(RetainedLogs::default(), RetainedLogs::merge)
    }

    pub fn set_led(&self, led: LedPartitions) {
        self.own().led.store(led.count, Relaxed);
        self.own().under_replicated.store(led.under_replicated, Relaxed);
        self.own().backlog.store(led.backlog, Relaxed);
    }

    /// Adds the partitions led by all shards except the first to `led`.
    pub fn add_others_led(&self, led: LedPartitions) -> LedPartitions {
        self.others().iter().fold(led, |sum, it| LedPartitions {
            count: sum.count + it.led.load(Relaxed),
            under_replicated: sum.under_replicated + it.under_replicated.load(Relaxed),
            backlog: sum.backlog + it.backlog.load(Relaxed),
        })
    }

    /// Records that this shard uses the election timeout from the control update sent at `as_of`.
    pub fn set_timeout(&self, as_of: Time, promised_until: Time) {
        self.own().promised_until.fetch_max(promised_until.as_nanos(), Relaxed);
        self.own().timeout_as_of.store(as_of.as_nanos(), Release);
    }

    /// Returns when the promises end that the other shards made before the timeout was `lowered`.
    /// Returns `Time::NEVER` while a shard still uses the old timeout.
    pub fn others_promised_until(&self, lowered: Time) -> Time {
        let until = |it: &Gauge| match it.timeout_as_of.load(Acquire) > lowered.as_nanos() {
            true => Time::from_nanos(it.promised_until.load(Relaxed)),
            false => Time::NEVER,
        };
        self.others().iter().map(until).max().unwrap_or(Time::ZERO)
    }

    /// Tries to acquire the node's single scrub permit.
    pub fn begin_scrub(&self) -> bool {
        !self.shared.is_scrubbing.swap(true, Relaxed)
    }

    pub fn end_scrub(&self) {
        self.shared.is_scrubbing.store(false, Relaxed);
    }
}
