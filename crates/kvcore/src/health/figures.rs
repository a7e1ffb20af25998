//! A node's latencies, and their comparison with those of its peers.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The number of samples, one per second, that a verdict is based on.
const WINDOW: usize = 8;
/// An outlier takes this many times as long as its peers, plus the signal's margin.
const OUTLIER_FACTOR: u32 = 4;
/// A single sample counts as a latency spike only with this many times the margin.
const SPIKE_MARGINS: u32 = 10;
/// A smaller workload explains no slowness.
const BUSY: Workload =
    Workload { cpu_percent: 20, disk_reads: 50, disk_kib: 16 << 10, led_kib: 1 << 10 };
/// With less CPU time, in percent of a core, a node counts as idle.
const WORKING_CPU_PERCENT: u64 = 10;
/// A working node whose events wait this long is close to its CPU limit.
const NEAR_LIMIT_WAIT: Duration = Duration::from_millis(2);

/// A latency that nodes compare. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Signal {
    Sync,
    Read,
    /// How long an event waits for a core thread, and that thread for a CPU.
    Turn,
    /// The delay that all of a node's links have in common.
    Link,
}

impl Signal {
    /// Causes come before their effects: a starved CPU delays everything else.
    pub(super) const ALL: [Self; 4] = [Self::Turn, Self::Sync, Self::Read, Self::Link];

    /// Smaller differences are normal between healthy machines.
    pub(crate) fn margin(self) -> Duration {
        Duration::from_millis(if self == Self::Read { 20 } else { 10 })
    }
}

/// The work that a node does per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// CPU time, in percent of one core.
    pub cpu_percent: u32,
    pub disk_reads: u32,
    /// All data read from and written to the disk.
    pub disk_kib: u32,
    /// The writes that the node has replicated as a leader.
    pub led_kib: u32,
}

impl Workload {
    /// Whether disk requests may have to wait for each other.
    #[must_use]
    pub fn is_disk_busy(self) -> bool {
        self.disk_reads >= BUSY.disk_reads || self.disk_kib >= BUSY.disk_kib
    }
}

/// The driver's measurements of one second. Latencies are means, and `None` is unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measurements {
    pub sync: Option<Duration>,
    pub read: Option<Duration>,
    pub turn: Option<Duration>,
    pub workload: Workload,
}

/// A node's recent median latencies and mean workload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figures {
    /// Indexed by [`Signal`].
    micros: [Option<u32>; 4],
    workload: Workload,
}

impl Figures {
    fn latency(&self, signal: Signal) -> Option<Duration> {
        self.micros[signal as usize].map(|it| Duration::from_micros(it.into()))
    }

    /// Whether a peer waits for its CPU too, and gets hardly more of it. Background work then decides
    /// who waits longest.
    fn is_saturated_like(&self, peer: &Self) -> bool {
        let own_cpu = u64::from(self.workload.cpu_percent);
        let peer_cpu = u64::from(peer.workload.cpu_percent);

        // Waits grow steeply near a CPU quota, so a peer just below it waits far less than a node at it.
        let is_working = own_cpu >= WORKING_CPU_PERCENT;
        let threshold = if is_working { NEAR_LIMIT_WAIT } else { Signal::Turn.margin() };

        peer.latency(Signal::Turn) > Some(threshold) && own_cpu * 5 > peer_cpu * 4
    }

    /// Whether this node does enough more work than a peer to explain a higher latency. The latency
    /// would then follow the leaderships.
    fn is_busier(&self, peer: &Self, signal: Signal) -> bool {
        let exceeds = |work: fn(Workload) -> u32, percent: u64| {
            let own = work(self.workload);
            let peer = work(peer.workload);
            own >= work(BUSY) && u64::from(own) * 100 > u64::from(peer) * percent
        };
        let has_read_queue = exceeds(|it| it.disk_reads, 150)
            && self.latency(Signal::Read) > Some(Signal::Sync.margin());
        exceeds(|it| it.disk_kib, 150)
            || match signal {
                Signal::Sync => has_read_queue,
                Signal::Read => has_read_queue || exceeds(|it| it.cpu_percent, 150),
                Signal::Turn => exceeds(|it| it.cpu_percent, 100) || self.is_saturated_like(peer),
                Signal::Link => exceeds(|it| it.led_kib, 150) || exceeds(|it| it.cpu_percent, 150),
            }
    }
}

/// The result of comparing one signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Unknown,
    Normal,
    Outlier { own: Duration, peers: Duration },
}

/// A node's latest samples.
#[derive(Debug, Default)]
pub(super) struct LatencyWindow {
    /// The latencies are indexed by [`Signal`].
    samples: VecDeque<([Option<Duration>; 4], Workload)>,
    pub figures: Figures,
}

impl LatencyWindow {
    pub fn record(&mut self, measured: Measurements, link: Option<Duration>) {
        self.samples.truncate(WINDOW - 1);
        self.samples
            .push_front(([measured.sync, measured.read, measured.turn, link], measured.workload));
        for signal in Signal::ALL {
            let median = self.quartile(signal, 2);
            self.figures.micros[signal as usize] =
                median.map(|it| u32::try_from(it.as_micros()).unwrap_or(u32::MAX));
        }
        let mean = |work: fn(Workload) -> u32| {
            let sum: u64 = self.samples.iter().map(|(_, it)| u64::from(work(*it))).sum();
            u32::try_from(sum / self.samples.len() as u64).unwrap_or(u32::MAX)
        };
        self.figures.workload = Workload {
            cpu_percent: mean(|it| it.cpu_percent),
            disk_reads: mean(|it| it.disk_reads),
            disk_kib: mean(|it| it.disk_kib),
            led_kib: mean(|it| it.led_kib),
        };
    }

    fn quartile(&self, signal: Signal, number: usize) -> Option<Duration> {
        let mut known: Vec<_> =
            self.samples.iter().filter_map(|(it, _)| it[signal as usize]).collect();
        known.sort_unstable();
        (known.len() > WINDOW / 2).then(|| known[known.len() * number / 4])
    }

    /// Compares the lower quartile with the peers' medians. When all nodes slow down or recover together,
    /// a node therefore never gets ahead of its peers' reports.
    pub fn compare(&self, signal: Signal, peers: &[Figures]) -> Comparison {
        let Some(own) = self.quartile(signal, 1) else { return Comparison::Unknown };
        self.compare_latency(signal, own, signal.margin(), peers)
    }

    /// Returns whether the disk's syncs or the CPU were far slower than the peers' in the last second.
    pub fn has_latency_spike(&self, peers: &[Figures]) -> bool {
        let Some((latest, _)) = self.samples.front() else { return false };

        [Signal::Turn, Signal::Sync].into_iter().any(|signal| {
            let own = latest[signal as usize].unwrap_or_default();
            let comparison =
                self.compare_latency(signal, own, SPIKE_MARGINS * signal.margin(), peers);
            matches!(comparison, Comparison::Outlier { .. })
        })
    }

    fn compare_latency(
        &self,
        signal: Signal,
        own: Duration,
        margin: Duration,
        peers: &[Figures],
    ) -> Comparison {
        if own <= margin {
            return Comparison::Normal;
        }

        let mut known: Vec<_> =
            peers.iter().filter_map(|peer| Some((peer.latency(signal)?, peer))).collect();
        known.sort_by_key(|(latency, _)| *latency);
        // The upper median, so that one fast node of three does not make the others sick.
        let Some(&(peers, peer)) = known.get(known.len() / 2) else {
            return Comparison::Unknown;
        };

        // Waiting for a CPU adds to the other latencies, both when an operation starts and when it ends.
        let cpu_wait = self.figures.latency(Signal::Turn).filter(|_| signal != Signal::Turn);
        let margin = margin + 2 * cpu_wait.unwrap_or_default();

        if own > peers * OUTLIER_FACTOR + margin && !self.figures.is_busier(peer, signal) {
            Comparison::Outlier { own, peers }
        } else {
            Comparison::Normal
        }
    }
}
