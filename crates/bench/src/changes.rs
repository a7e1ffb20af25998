//! The part `changes`: membership changes and a node failure under load.
//!
//! The load is an open loop, and latency is measured from each operation's scheduled start, which
//! avoids coordinated omission.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use loadgen::{Kind, RunOptions, Schedule};
use rustix::process::{Pid, Signal};

use crate::cluster::Cluster;
use crate::machine::Usage;
use crate::results::Change;
use crate::session::{Load, Session};

/// Maximum number of requests in flight.
const CLIENTS: usize = 128;
/// The load during each join, as a fraction of the measured peak. The later changes use the last
/// value.
const SHARES_OF_PEAK: [f64; 2] = [0.2, 0.4];
/// Slot width of the latency timeline.
const SLOT: Duration = Duration::from_millis(500);
/// Upper bound on the duration of a load.
const LOAD_MAX: Duration = Duration::from_secs(1800);
/// The nodes that join, each in a different zone, and the node that is killed.
const JOINING: [&str; 2] = ["n4", "n5"];
const KILLED: &str = "n3";

/// Measures two joins, a drain, and the kill and restart of a node.
pub fn run(session: &mut Session) -> Result<()> {
    let cluster = Cluster::ringkv(&session.config, &[])?;
    let load = Load {
        value_bytes: 1000,
        ..Load::small("mix", 0.5, CLIENTS, session.results.effort.keys_of_data)
    };
    session.preload(&cluster, &load)?;
    for zone in ["z1", "z2"] {
        cluster.kvctl(&["dev", "add", "--zone", zone])?;
    }
    session.settle(&cluster)?;
    let steady_duration = session.results.effort.steady_duration;
    let peak = session.load(&cluster, &load, Schedule::Closed(steady_duration))?;
    let rates = SHARES_OF_PEAK.map(|share| (peak.per_second * share).round());
    let [_, rate] = rates;

    for ((new, rate), share) in JOINING.iter().zip(rates).zip(SHARES_OF_PEAK) {
        let name = format!("a node joins at {:.0} % of the peak", share * 100.0);
        let joined = measure_change(session, &cluster, &load, &name, rate, |monitor| {
            cluster.kvctl(&["join", new])?;
            Ok(cluster.apply_plan(|| monitor.sample())?.bytes)
        })?;
        session.results.changes.push(joined);
        cluster.end_grace()?;
    }

    let [_, last] = JOINING;
    let drained = measure_change(session, &cluster, &load, "a node drains", rate, |monitor| {
        cluster.kvctl(&["drain", last])?;
        Ok(cluster.apply_plan(|| monitor.sample())?.bytes)
    })?;
    session.results.changes.push(drained);
    cluster.end_grace()?;

    let killed =
        measure_change(session, &cluster, &load, "a node is killed and comes back", rate, |_| {
            let pid = i32::try_from(cluster.pid_of(KILLED)?)?;
            let pid = Pid::from_raw(pid).context("the pid of a node is 0")?;
            rustix::process::kill_process(pid, Signal::KILL)?;
            std::thread::sleep(steady_duration);
            cluster.kvctl(&["dev", "start", KILLED])?;
            Ok(0)
        })?;
    session.results.changes.push(killed);
    Ok(())
}

/// Tracks the peak resident memory of all nodes combined.
struct MemoryMonitor<'a> {
    session: &'a Session,
    cluster: &'a Cluster,
    resident_bytes: u64,
}

impl MemoryMonitor<'_> {
    /// Samples the memory. Fails if the run was interrupted.
    fn sample(&mut self) -> Result<()> {
        let nodes = (1..=5).filter_map(|node| self.cluster.pid_of(&format!("n{node}")).ok());
        self.resident_bytes = self.resident_bytes.max(Usage::of(nodes).resident_bytes);
        self.session.check_interrupted()
    }
}

/// Measures a constant load before, during and after `change`, which returns the number of bytes
/// transferred.
fn measure_change(
    session: &Session,
    cluster: &Cluster,
    load: &Load,
    name: &str,
    rate: f64,
    change: impl FnOnce(&mut MemoryMonitor) -> Result<u64>,
) -> Result<Change> {
    session.settle(cluster)?;
    eprintln!("{name}");
    let steady_duration = session.results.effort.steady_duration;
    let should_stop = Arc::new(AtomicBool::new(false));
    let options = RunOptions {
        slot_width: Some(SLOT),
        should_stop: Arc::clone(&should_stop),
        ..session.run_options(CLIENTS)
    };
    let mut monitor = MemoryMonitor { session, cluster, resident_bytes: 0 };
    monitor.sample()?;
    let resident_bytes = monitor.resident_bytes;
    let schedule = Schedule::Open(rate, LOAD_MAX);
    let (changed, report) = std::thread::scope(|scope| {
        let started = Instant::now();
        let load_thread = scope.spawn(|| cluster.load(load, 1, schedule, &options));
        std::thread::sleep(steady_duration);
        let from = started.elapsed();
        let changed = change(&mut monitor);
        let to = started.elapsed();
        std::thread::sleep(steady_duration);
        should_stop.store(true, Ordering::Relaxed);
        let report = load_thread.join().expect("the load generator does not panic");
        (changed.map(|copied_bytes| (copied_bytes, from, to)), report)
    });
    let ((copied_bytes, from, to), report) = (changed?, report?);
    session.check_interrupted()?;
    let timeline = report.timeline.context("the load generator kept no timeline")?;
    // Skip the first slot, in which the clients connect.
    let spans = [(SLOT, from), (from, to), (to, to + steady_duration)];
    let of = |kind| spans.map(|(from, to)| timeline.between(kind, from, to));
    Ok(Change {
        name: name.to_owned(),
        rate,
        gets: of(Kind::Get),
        puts: of(Kind::Put),
        timeline: timeline.summaries(),
        span: (from.as_secs_f64(), to.as_secs_f64()),
        copied_bytes,
        resident_bytes: (resident_bytes, monitor.resident_bytes),
    })
}
