//! A thread that detects stalls, and takes the measurements for [`kvcore::health`]. It never waits for
//! the disk or the core.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use kvapi::alarms::AlarmKind;
use kvcore::health::{Measurements, Sickness, Stall, Workload};
use kvcore::settings::ELECTION_TIMEOUT;
use kvcore::{Event, ShardId};
use metrics::gauge;
use storage::{DiskMeters, disk_traffic};

use crate::core_handle::CoreHandle;
use crate::core_handle::groups::GroupTable;
use crate::observability::alarms::Alarms;
use crate::runtime::clock;
use crate::runtime::fatal::AbortOnPanic;
use crate::runtime::stall::Heartbeat;
use crate::transport::Peers;
use crate::view::ViewHandle;

/// The time between checks. It varies, so that it cannot align with the period of a CPU quota.
const CHECK_MILLIS: std::ops::Range<u64> = 50..200;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A read on a busy disk may take this many election timeouts.
const BUSY_READ_TIMEOUTS: u32 = 5;

pub(super) struct Watchdog {
    pub core: CoreHandle,
    pub groups: GroupTable,
    pub view: ViewHandle,
    pub disk: Arc<DiskMeters>,
    pub peers: Peers,
    pub alarms: Alarms,
}

/// Stops the thread when it is dropped.
#[derive(Debug)]
pub(super) struct WatchdogHandle {
    _stop: mpsc::Sender<()>,
}

#[derive(Default, PartialEq)]
struct Findings {
    /// The most severe stall comes first.
    stalls: Vec<Stall>,
    blocked: Vec<ShardId>,
}

/// The sample that is being taken.
struct Sample {
    began: Instant,
    cpu_time: Duration,
    disk_traffic: u64,
    checks: u32,
    turn_wait: Duration,
}

impl Sample {
    fn begin() -> Self {
        Self {
            began: Instant::now(),
            cpu_time: clock::cpu_time(),
            disk_traffic: disk_traffic(),
            checks: 0,
            turn_wait: Duration::ZERO,
        }
    }
}

impl Watchdog {
    pub fn spawn(self) -> std::io::Result<WatchdogHandle> {
        let (_stop, stopped) = mpsc::channel();
        std::thread::Builder::new().name("watchdog".to_owned()).spawn(move || {
            let _abort = AbortOnPanic("the watchdog");
            self.run(&stopped);
        })?;
        Ok(WatchdogHandle { _stop })
    }

    fn run(&self, stopped: &mpsc::Receiver<()>) {
        let mut sample = Sample::begin();
        let mut workload = Workload::default();
        let mut findings = Findings::default();
        let mut awake_since = sample.began;
        let mut checked_at = sample.began;
        let heartbeat = Heartbeat::start();

        loop {
            let pause = Duration::from_millis(rand::random_range(CHECK_MILLIS));
            if stopped.recv_timeout(pause) != Err(mpsc::RecvTimeoutError::Timeout) {
                return;
            }

            heartbeat.beat();
            let previous_check = std::mem::replace(&mut checked_at, Instant::now());
            let overslept = previous_check.elapsed().saturating_sub(pause);
            let timeout = self.view.scaled(ELECTION_TIMEOUT);
            // After the whole process was paused, operations only look old.
            if overslept > timeout / 2 && findings.stalls.is_empty() {
                awake_since = checked_at;
            }

            let is_excused = awake_since.elapsed() < timeout || self.disk.is_waiting_for_space();
            let current = match is_excused {
                true => Findings::default(),
                false => self.find_stalls(timeout, workload),
            };
            if current != findings {
                findings = current;
                self.publish(&findings);
            }

            let turns = self.core.shards().all().filter_map(|it| self.core.inbox(it).busy_for());
            sample.turn_wait += turns.fold(overslept, Duration::max);
            sample.checks += 1;

            if sample.began.elapsed() >= SAMPLE_INTERVAL {
                let finished = std::mem::replace(&mut sample, Sample::begin());
                let measured = self.finish(&finished);
                self.core.health().set_measurements(measured);
                workload = measured.workload;
                // A blocked core would receive many outdated samples at once.
                if findings.blocked.is_empty() && !self.disk.is_waiting_for_space() {
                    self.core.try_deliver(Event::Stalled(findings.stalls.first().copied()));
                    self.core.try_deliver(Event::SegmentsSent(self.peers.take_segments()));
                    self.core.try_deliver(Event::Measured(measured));
                }
            }
            self.update_alarms();
        }
    }

    fn find_stalls(&self, timeout: Duration, workload: Workload) -> Findings {
        let is_blocked = |shard: &ShardId| self.core.inbox(*shard).busy_for() >= Some(timeout);
        let blocked: Vec<_> = self.core.shards().all().filter(is_blocked).collect();
        let is_lenient = workload.is_disk_busy() && !self.core.health().has_stall(Stall::Reads);
        let read_timeout = if is_lenient { timeout * BUSY_READ_TIMEOUTS } else { timeout };
        let stalls = [
            (!blocked.is_empty()).then_some(Stall::Core),
            (self.disk.syncs.oldest() >= Some(timeout)).then_some(Stall::Syncs),
            (self.disk.reads.oldest() >= Some(read_timeout)).then_some(Stall::Reads),
        ];
        Findings { stalls: stalls.into_iter().flatten().collect(), blocked }
    }

    fn publish(&self, Findings { stalls, blocked }: &Findings) {
        self.core.health().set_stalls(stalls.clone());
        self.groups.set_blocked(self.core.shards(), blocked);
        self.core.set_blocked(blocked);
        self.core.try_deliver(Event::Stalled(stalls.first().copied()));
    }

    fn finish(&self, sample: &Sample) -> Measurements {
        let millis = sample.began.elapsed().as_millis().max(1);
        let per_second = |amount: u128| u32::try_from(amount * 1000 / millis).unwrap_or(u32::MAX);
        let (_, sync) = self.disk.syncs.take();
        let (reads, read) = self.disk.reads.take();
        let turn = sample.turn_wait.checked_div(sample.checks);
        for (signal, latency) in [("sync", sync), ("read", read), ("turn", turn)] {
            if let Some(latency) = latency {
                gauge!("ringkv_health_latency_seconds", "signal" => signal)
                    .set(latency.as_secs_f64());
            }
        }
        let workload = Workload {
            cpu_percent: per_second(clock::cpu_time().saturating_sub(sample.cpu_time).as_millis())
                / 10,
            disk_reads: per_second(reads.into()),
            disk_kib: per_second((disk_traffic().saturating_sub(sample.disk_traffic) >> 10).into()),
            led_kib: per_second((self.core.budget().take_written_bytes() >> 10).into()),
        };
        Measurements { sync, read, turn, workload }
    }

    fn update_alarms(&self) {
        let (stalled, degraded) = match self.core.health().sickness() {
            None => (None, None),
            Some(it @ Sickness::Stalled(_)) => {
                (Some(format!("{it}; check its disk, or replace the node")), None)
            }
            Some(it @ Sickness::Slow { .. }) => {
                (None, Some(format!("{it}; repair or replace the node")))
            }
            Some(flaky @ Sickness::Flaky { .. }) => {
                (None, Some(format!("{flaky}; if that continues, repair or replace the node")))
            }
            Some(it) => (None, Some(format!("{it}; it will then lead again"))),
        };
        self.alarms.set_and_log(AlarmKind::NodeStalled, stalled);
        self.alarms.set_and_log(AlarmKind::NodeDegraded, degraded);
    }
}
