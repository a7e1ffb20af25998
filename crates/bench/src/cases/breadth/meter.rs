//! Measures what a piece of work costs the servers and the client.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::time::{ClockId, clock_gettime};

use crate::cluster::{Cluster, System};
use crate::results::Spread;
use crate::{http, machine};

const PEER_REQUESTS: &str = "ringkv_peer_requests_per_frame_sum";
const SYNCS: &str = "ringkv_disk_syncs_total";
/// The error of a process's CPU time, which `/proc` reports as two sums of ticks.
const TICK_ERROR: Duration = Duration::from_millis(20);

/// The cost of one run of a job. Only ringkv reports the counts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Cost {
    pub servers_ms: f64,
    pub client_ms: f64,
    pub elapsed_ms: f64,
    pub peer_requests: f64,
    pub syncs: f64,
}

/// A measurement in progress. Reading the metrics costs CPU time, so it is outside the timed span.
pub struct Meter<'a> {
    clusters: &'a [&'a Cluster],
    counts: [f64; 2],
    servers: ServerTimes,
    client: Duration,
    began: Instant,
}

/// The CPU time of servers. That of threads is exact, but is lost when a thread exits.
struct ServerTimes {
    threads: BTreeMap<PathBuf, Duration>,
    processes: Duration,
}

impl Cost {
    /// Returns the median of each figure.
    pub fn median(rounds: &[Self]) -> Self {
        let median = |figure: fn(&Self) -> f64| {
            Spread::of(rounds.iter().map(figure)).map_or(0.0, |spread| spread.median)
        };
        Self {
            servers_ms: median(|it| it.servers_ms),
            client_ms: median(|it| it.client_ms),
            elapsed_ms: median(|it| it.elapsed_ms),
            peer_requests: median(|it| it.peer_requests),
            syncs: median(|it| it.syncs),
        }
    }
}

impl<'a> Meter<'a> {
    /// Fails if one of ringkv's nodes does not respond.
    pub fn start(clusters: &'a [&'a Cluster]) -> Result<Self> {
        let counts = counts(clusters)?;
        let servers = ServerTimes::read(clusters);
        Ok(Self { clusters, counts, servers, client: client_time(), began: Instant::now() })
    }

    /// Returns the cost of one of `runs`. `other_client` is the CPU time of a client that still runs.
    pub fn finish(self, runs: u32, other_client: Duration) -> Result<Cost> {
        let elapsed = self.began.elapsed();
        let client = client_time().saturating_sub(self.client) + other_client;
        let servers = ServerTimes::read(self.clusters);
        let [peer_requests, syncs] = counts(self.clusters)?;

        let processes = self.clusters.iter().map(|it| it.servers().len() as u32).sum();
        let millis = |time: Duration| (time / runs).as_secs_f64() * 1e3;
        Ok(Cost {
            servers_ms: millis(servers.since(&self.servers, processes)),
            client_ms: millis(client),
            elapsed_ms: millis(elapsed),
            peer_requests: (peer_requests - self.counts[0]) / f64::from(runs),
            syncs: (syncs - self.counts[1]) / f64::from(runs),
        })
    }
}

impl ServerTimes {
    fn read(clusters: &[&Cluster]) -> Self {
        let time = |thread: PathBuf| {
            let text = fs::read_to_string(thread.join("schedstat")).ok()?;
            let nanos = text.split(' ').next()?.parse().ok()?;
            Some((thread, Duration::from_nanos(nanos)))
        };
        let servers = clusters.iter().flat_map(|it| it.servers());
        let threads = servers.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task"))).flatten();

        Self {
            threads: threads.flatten().filter_map(|thread| time(thread.path())).collect(),
            processes: clusters.iter().map(|it| it.usage().cpu_time).sum(),
        }
    }

    /// Returns the higher of two lower bounds: by threads, and by processes.
    fn since(&self, earlier: &Self, processes: u32) -> Duration {
        let used = |(thread, time): (&PathBuf, &Duration)| {
            time.saturating_sub(earlier.threads.get(thread).copied().unwrap_or_default())
        };
        let by_threads: Duration = self.threads.iter().map(used).sum();

        let by_processes =
            self.processes.saturating_sub(earlier.processes + TICK_ERROR * processes);
        by_threads.max(by_processes)
    }
}

/// Returns the CPU time of this process, and of the runs of `kvctl` that have ended.
fn client_time() -> Duration {
    let own = Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    own + machine::children_cpu_time()
}

/// Returns the peer requests and the syncs of all of ringkv's nodes.
fn counts(clusters: &[&Cluster]) -> Result<[f64; 2]> {
    let mut counts = [0.0; 2];
    let ringkv = clusters.iter().filter(|it| it.system == System::Ringkv);

    for address in ringkv.flat_map(|it| it.addresses()) {
        let metrics = http::get(address, "/metrics")?;
        for (count, name) in counts.iter_mut().zip([PEER_REQUESTS, SYNCS]) {
            let lines = metrics.lines().filter(|line| line.starts_with(name));
            *count +=
                lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>();
        }
    }
    Ok(counts)
}
