//! What each shard shows of itself to the others, without waking them.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use crate::flow::log_space::RetainedLogs;
use crate::message::LedPartitions;
use crate::shards::{ShardId, Shards};
use crate::time::Time;

/// One shard's access to the gauges of its node. It writes its own and reads all.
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

/// Aligned, so that no two shards write to one cache line. Times are in nanoseconds.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Gauge {
    /// When the oldest sync that is under way was requested; 0 without one.
    syncing_since: AtomicU64,
    synced_at: AtomicU64,
    typical_sync: AtomicU64,
    unapplied_bytes: AtomicU64,
    retained_bytes: AtomicU64,
    longest_log_bytes: AtomicU64,
    led: AtomicU32,
    under_replicated: AtomicU32,
    backlog: AtomicU64,
    /// When the news were sent whose election timeout the shard uses.
    timeout_as_of: AtomicU64,
    /// When the promises end that it made under longer timeouts.
    promised_until: AtomicU64,
}

impl Gauges {
    /// The gauges of a node, for each of its shards.
    pub fn of_all(shards: Shards) -> impl Iterator<Item = (ShardId, Self)> {
        let gauges = shards.all().map(|_| Gauge::default()).collect();
        let shared = Arc::new(Shared { shards: gauges, is_scrubbing: AtomicBool::new(false) });
        shards.all().map(move |own| (own, Self { own: own.into(), shared: Arc::clone(&shared) }))
    }

    fn own(&self) -> &Gauge {
        &self.shared.shards[self.own]
    }

    /// The gauges of the shards that run apart from the control.
    fn apart(&self) -> &[Gauge] {
        &self.shared.shards[1..]
    }

    pub fn show_syncing_since(&self, since: Option<Time>) {
        self.own().syncing_since.store(since.map_or(0, |it| it.as_nanos().max(1)), Relaxed);
    }

    /// When the node's oldest sync that is under way was requested.
    pub fn syncing_since(&self) -> Option<Time> {
        let all = self.shared.shards.iter().map(|it| it.syncing_since.load(Relaxed));
        all.filter(|since| *since > 0).min().map(Time::from_nanos)
    }

    pub fn show_typical_sync(&self, typical: Duration, last: Time) {
        self.own().typical_sync.store((Time::ZERO + typical).as_nanos(), Relaxed);
        self.own().synced_at.store(last.as_nanos(), Relaxed);
    }

    /// The typical sync of another shard, if that has synced after `last`.
    pub fn typical_sync_after(&self, last: Time) -> Option<Duration> {
        let newest = self.shared.shards.iter().max_by_key(|it| it.synced_at.load(Relaxed))?;
        let is_newer = newest.synced_at.load(Relaxed) > last.as_nanos();
        is_newer.then(|| Duration::from_nanos(newest.typical_sync.load(Relaxed)))
    }

    pub fn show_unapplied_bytes(&self, bytes: u64) {
        self.own().unapplied_bytes.store(bytes, Relaxed);
    }

    /// Bytes of committed entries that wait on the shards apart from the control.
    pub fn unapplied_bytes_apart(&self) -> u64 {
        self.apart().iter().map(|it| it.unapplied_bytes.load(Relaxed)).sum()
    }

    pub fn show_retained(&self, logs: RetainedLogs) {
        self.own().retained_bytes.store(logs.bytes, Relaxed);
        self.own().longest_log_bytes.store(logs.longest_bytes, Relaxed);
    }

    /// The long logs of all shards.
    pub fn retained(&self) -> RetainedLogs {
        let logs = self.shared.shards.iter().map(|it| RetainedLogs {
            bytes: it.retained_bytes.load(Relaxed),
            longest_bytes: it.longest_log_bytes.load(Relaxed),
        });
        logs.fold(RetainedLogs::default(), RetainedLogs::and)
    }

    pub fn show_led(&self, led: LedPartitions) {
        self.own().led.store(led.count, Relaxed);
        self.own().under_replicated.store(led.under_replicated, Relaxed);
        self.own().backlog.store(led.backlog, Relaxed);
    }

    /// Adds the partitions that the shards apart from the control lead.
    pub fn add_led_apart(&self, led: LedPartitions) -> LedPartitions {
        self.apart().iter().fold(led, |sum, it| LedPartitions {
            count: sum.count + it.led.load(Relaxed),
            under_replicated: sum.under_replicated + it.under_replicated.load(Relaxed),
            backlog: sum.backlog + it.backlog.load(Relaxed),
        })
    }

    /// The shard uses the election timeout of the news that were sent `as_of`.
    pub fn show_timeout(&self, as_of: Time, promised_until: Time) {
        self.own().promised_until.fetch_max(promised_until.as_nanos(), Relaxed);
        self.own().timeout_as_of.store(as_of.as_nanos(), Release);
    }

    /// When the promises end that the shards apart from the control made under the timeouts from before `lowered`.
    pub fn promised_apart_until(&self, lowered: Time) -> Time {
        let until = |it: &Gauge| match it.timeout_as_of.load(Acquire) > lowered.as_nanos() {
            true => Time::from_nanos(it.promised_until.load(Relaxed)),
            false => Time::NEVER,
        };
        self.apart().iter().map(until).max().unwrap_or(Time::ZERO)
    }

    /// Takes the node's one permit to scrub, if it is free.
    pub fn begin_scrub(&self) -> bool {
        !self.shared.is_scrubbing.swap(true, Relaxed)
    }

    pub fn end_scrub(&self) {
        self.shared.is_scrubbing.store(false, Relaxed);
    }
}
