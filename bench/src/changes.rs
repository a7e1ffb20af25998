//! The part that changes a cluster of ringkv under load. Operations start at a constant rate, whether or not
//! the ones before have ended, and their latency counts from the time at which they were due: what clients
//! would notice is not hidden by clients that wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use loadgen::{Intensity, Kind, Schedule};
use rustix::process::{Pid, Signal};
use serde_json::Value;

use crate::cluster::Cluster;
use crate::machine::Usage;
use crate::results::Change;
use crate::session::{Load, Session};

/// Requests in flight at the most.
const CLIENTS: usize = 128;
/// Parts of the measured peak at which the load goes on while nodes join; the last one stays for what follows.
const SHARES_OF_PEAK: [f64; 2] = [0.2, 0.4];
/// Width of the slots of latency over time.
const SLOT: Duration = Duration::from_millis(500);
/// The longest load.
const LOAD_MAX: Duration = Duration::from_secs(1800);
/// Pause between two looks at the state of a plan.
const LOOK: Duration = Duration::from_millis(100);
/// The nodes that join, each in a zone of its own, and the one that is killed.
const NEW: [&str; 2] = ["n4", "n5"];
const KILLED: &str = "n3";

/// Requests per second while copies go as fast as they can: just enough to see what clients notice.
const RATE_LOW: f64 = 200.0;

/// Nodes join, drain, are killed and come back.
pub fn run(session: &mut Session) -> Result<()> {
    under_load(session)?;
    at_full_speed(session)
}

/// A node takes a few large partitions, with no throttle.
fn at_full_speed(session: &mut Session) -> Result<()> {
    let cluster = Cluster::ringkv(&session.place, &["--partitions", "16"])?;
    let keys = session.results.effort.keys_of_data / 8;
    let load = Load { value_bytes: 16_000, ..Load::small("mix", 0.5, CLIENTS, keys) };
    session.preload(&cluster, &load)?;
    cluster.kvctl(&["dev", "add", "--zone", "z1"])?;
    cluster.kvctl(&["migrate", "throttle", "--bytes-per-second", "4GiB"])?;
    let name = "a node joins unthrottled, 16 partitions";
    let joined = during(session, &cluster, &load, name, RATE_LOW, |watch| {
        cluster.kvctl(&["join", NEW[0]])?;
        follow_plan(&cluster, watch)
    })?;
    session.results.changes.push(joined);
    Ok(())
}

fn under_load(session: &mut Session) -> Result<()> {
    let cluster = Cluster::ringkv(&session.place, &[])?;
    let load = Load {
        value_bytes: 1000,
        ..Load::small("mix", 0.5, CLIENTS, session.results.effort.keys_of_data)
    };
    session.preload(&cluster, &load)?;
    for zone in ["z1", "z2"] {
        cluster.kvctl(&["dev", "add", "--zone", zone])?;
    }
    session.settle(&cluster)?;
    let calm = session.results.effort.calm;
    let peak = session.load(&cluster, &load, Schedule::Closed(calm))?;
    let rates = SHARES_OF_PEAK.map(|share| (peak.per_second * share).round());
    let [_, rate] = rates;

    for ((new, rate), share) in NEW.iter().zip(rates).zip(SHARES_OF_PEAK) {
        let name = format!("a node joins at {:.0} % of the peak", share * 100.0);
        let joined = during(session, &cluster, &load, &name, rate, |watch| {
            cluster.kvctl(&["join", new])?;
            follow_plan(&cluster, watch)
        })?;
        session.results.changes.push(joined);
        end_grace(&cluster)?;
    }

    let [_, last] = NEW;
    let drained = during(session, &cluster, &load, "a node drains", rate, |watch| {
        cluster.kvctl(&["drain", last])?;
        follow_plan(&cluster, watch)
    })?;
    session.results.changes.push(drained);
    end_grace(&cluster)?;

    let killed = during(session, &cluster, &load, "a node is killed and comes back", rate, |_| {
        let pid = i32::try_from(cluster.pid_of(KILLED)?)?;
        let pid = Pid::from_raw(pid).context("the pid of a node is 0")?;
        rustix::process::kill_process(pid, Signal::KILL)?;
        std::thread::sleep(calm);
        cluster.kvctl(&["dev", "start", KILLED])?;
        Ok(0)
    })?;
    session.results.changes.push(killed);
    Ok(())
}

/// Notes the most memory that the nodes hold.
struct Watch<'a> {
    session: &'a Session,
    cluster: &'a Cluster,
    resident_bytes: u64,
}

impl Watch<'_> {
    /// Fails if the user wants the run to end.
    fn look(&mut self) -> Result<()> {
        let nodes = (1..=5).filter_map(|node| self.cluster.pid_of(&format!("n{node}")).ok());
        self.resident_bytes = self.resident_bytes.max(Usage::of(nodes).resident_bytes);
        self.session.check()
    }
}

/// Keeps the load up before, during and after a change, which says how much it has copied.
fn during(
    session: &Session,
    cluster: &Cluster,
    load: &Load,
    name: &str,
    rate: f64,
    change: impl FnOnce(&mut Watch) -> Result<u64>,
) -> Result<Change> {
    session.settle(cluster)?;
    eprintln!("{name}");
    let calm = session.results.effort.calm;
    let is_ended = Arc::new(AtomicBool::new(false));
    let intensity = Intensity {
        slot: Some(SLOT),
        is_ended: Arc::clone(&is_ended),
        ..session.intensity(CLIENTS)
    };
    let mut watch = Watch { session, cluster, resident_bytes: 0 };
    watch.look()?;
    let resident_bytes = watch.resident_bytes;
    let schedule = Schedule::Open(rate, LOAD_MAX);
    let (changed, report) = std::thread::scope(|scope| {
        let started = Instant::now();
        let loading = scope.spawn(|| cluster.load(load, 1, schedule, &intensity));
        std::thread::sleep(calm);
        let from = started.elapsed();
        let changed = change(&mut watch);
        let to = started.elapsed();
        std::thread::sleep(calm);
        is_ended.store(true, Ordering::Relaxed);
        let report = loading.join().expect("the load generator does not panic");
        (changed.map(|copied_bytes| (copied_bytes, from, to)), report)
    });
    let ((copied_bytes, from, to), report) = (changed?, report?);
    session.check()?;
    let timeline = report.timeline.context("the load generator kept no timeline")?;
    // Connections are made in the first slot.
    let spans = [(SLOT, from), (from, to), (to, to + calm)];
    let of = |kind| spans.map(|(from, to)| timeline.between(kind, from, to));
    Ok(Change {
        name: name.to_owned(),
        rate,
        gets: of(Kind::Get),
        puts: of(Kind::Put),
        timeline: timeline.moments(),
        span: (from.as_secs_f64(), to.as_secs_f64()),
        copied_bytes,
        resident_bytes: (resident_bytes, watch.resident_bytes),
    })
}

/// Applies what was staged and waits until it serves; the bytes that it has copied.
fn follow_plan(cluster: &Cluster, watch: &mut Watch) -> Result<u64> {
    let after = newest_plan(cluster)?.map_or(0, |plan| plan["id"].as_u64().unwrap_or(0));
    cluster.kvctl(&["plan", "apply", "--yes"])?;
    loop {
        watch.look()?;
        let plan = newest_plan(cluster)?.filter(|plan| plan["id"].as_u64() > Some(after));
        let moves = plan.as_ref().and_then(|plan| plan["moves"].as_array());
        let serves =
            |it: &Value| matches!(it["stage"].as_str(), Some("serving" | "retiring" | "done"));
        if let Some(moves) = moves.filter(|moves| moves.iter().all(serves)) {
            return Ok(moves.iter().filter_map(|it| it["bytes_total"].as_u64()).sum());
        }
        std::thread::sleep(LOOK);
    }
}

/// Deletes the old copies, so that the next change finds a cluster that has nothing to do.
fn end_grace(cluster: &Cluster) -> Result<()> {
    cluster.kvctl(&["migrate", "end-grace", "--yes"])?;
    crate::cluster::wait("the end of the plan", || {
        newest_plan(cluster).ok().flatten().filter(|plan| plan["phase"] == "finished")
    })?;
    Ok(())
}

fn newest_plan(cluster: &Cluster) -> Result<Option<Value>> {
    let answer = cluster.ask("/v1/admin/migrations")?;
    let plans = answer["plans"].as_array().cloned().unwrap_or_default();
    Ok(plans.into_iter().max_by_key(|plan| plan["id"].as_u64()))
}
