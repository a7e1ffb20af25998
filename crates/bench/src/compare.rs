//! The parts `compare` and `ycsb`, which run the same loads on all systems. The systems take turns
//! in each round, so that drift in the machine's speed favors none of them.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use loadgen::{Distribution, Schedule};
use rustix::process::{Pid, Signal};

use crate::cluster::{Cluster, System};
use crate::results::Part;
use crate::session::{Load, SentTo, Session};
use crate::ycsb::{KeyCount, Workload};

/// Number of clients for the peak throughput loads.
const CLIENTS: usize = 128;
/// How long `strace` counts system calls.
const STRACE_DURATION: Duration = Duration::from_secs(2);

/// Runs the put and get loads and the YCSB workloads, if `parts` includes them.
pub fn run(session: &mut Session, parts: &[Part]) -> Result<()> {
    let keys = session.results.effort.keys;
    if loads(parts, keys).is_empty() {
        return Ok(());
    }

    let mut clusters = Vec::new();
    for system in System::ALL {
        if !session.results.systems.iter().any(|(installed, _)| *installed == system) {
            continue;
        }
        eprintln!("starting {}", system.name());
        let cluster = Cluster::start(system, &session.config)?;
        for (_, load) in
            loads(parts, keys).iter().filter(|(_, load)| matches!(load.name, "put" | "A"))
        {
            session.preload(&cluster, load)?;
        }
        session.measure_idle(&cluster, None)?;
        clusters.push(cluster);
    }

    // Each cluster counts its own inserted keys.
    let loads: Vec<_> = clusters.iter().map(|_| loads(parts, keys)).collect();
    let rounds = session.results.effort.rounds;
    for round in 1..=rounds {
        eprintln!("round {round} of {rounds}");
        for index in 0..loads.first().map_or(0, Vec::len) {
            for (cluster, loads) in clusters.iter().zip(&loads) {
                let (part, load) = &loads[index];
                if supports(cluster.system, load) {
                    session.measure(*part, cluster, load, load.clients as f64)?;
                }
            }
        }
    }

    let redis = clusters.iter().find(|cluster| cluster.system == System::Redis);
    if let (Some(cluster), true) = (redis, parts.contains(&Part::Compare)) {
        match count_syncs(session, cluster, &Load::small("put", 0.0, CLIENTS, keys)) {
            Ok(syncs) => session.results.redis_syncs = Some(syncs),
            Err(error) => eprintln!("the syncs of Redis are not counted: {error:#}"),
        }
    }
    Ok(())
}

fn loads(parts: &[Part], keys: u64) -> Vec<(Part, Load)> {
    let small = [
        Load::small("put", 0.0, CLIENTS, keys),
        Load::small("get", 1.0, CLIENTS, keys),
        Load { sent_to: SentTo::AnyNode, ..Load::small("put, any node", 0.0, CLIENTS, keys) },
        Load { sent_to: SentTo::AnyNode, ..Load::small("get, any node", 1.0, CLIENTS, keys) },
        Load::small("put alone", 0.0, 1, keys),
        Load::small("get alone", 1.0, 1, keys),
    ];

    let key_count = KeyCount::new(keys.into());
    let ycsb = [
        ("A", 0.5, Workload::Plain),
        ("B", 0.95, Workload::Plain),
        ("C", 1.0, Workload::Plain),
        ("D", 0.95, Workload::ReadLatest(key_count.clone())),
        ("E", 0.95, Workload::Scans(key_count)),
        ("F", 0.5, Workload::ReadModifyWrite),
    ]
    .map(|(name, read_share, workload)| Load {
        value_bytes: 1000,
        distribution: Distribution::Zipf,
        workload,
        ..Load::small(name, read_share, CLIENTS, keys)
    });

    let all = [small.map(|load| (Part::Compare, load)), ycsb.map(|load| (Part::Ycsb, load))];
    all.into_iter().flatten().filter(|(part, _)| parts.contains(part)).collect()
}

/// Redis Cluster neither forwards requests nor scans in order.
fn supports(system: System, load: &Load) -> bool {
    let needs_more = load.sent_to == SentTo::AnyNode || matches!(load.workload, Workload::Scans(_));
    system != System::Redis || !needs_more
}

/// Returns the number of fsyncs per put. Uses a separate run, because `strace` slows the servers
/// down.
fn count_syncs(session: &Session, cluster: &Cluster, load: &Load) -> Result<f64> {
    let file = session.config.dir.join("strace");
    let mut command = Command::new("strace");
    command.args(["-f", "-c", "-e", "trace=fsync,fdatasync", "-o"]).arg(&file);
    for server in cluster.servers() {
        command.args(["-p", &server.to_string()]);
    }
    let mut strace = command.stderr(Stdio::null()).spawn().context("strace is not installed")?;
    std::thread::sleep(Duration::from_millis(500));
    let report = session.load(cluster, load, Schedule::Closed(STRACE_DURATION));
    rustix::process::kill_process(Pid::from_child(&strace), Signal::INT)?;
    strace.wait()?;
    let calls =
        parse_sync_calls(&std::fs::read_to_string(file)?).context("strace counted nothing")?;
    Ok(calls as f64 / report?.operations.max(1) as f64)
}

/// Sums the `calls` column (the fourth) over the fsync and fdatasync rows of an `strace -c`
/// summary.
fn parse_sync_calls(summary: &str) -> Option<u64> {
    let rows = summary.lines().filter(|row| row.trim_end().ends_with("sync"));
    let calls: Vec<u64> =
        rows.filter_map(|row| row.split_whitespace().nth(3)?.parse().ok()).collect();
    (!calls.is_empty()).then(|| calls.iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_read_from_the_summary_of_strace() {
        let summary = "% time     seconds  usecs/call     calls    errors syscall\n\
            ------ ----------- ----------- --------- --------- ----------------\n\
             99.00    0.123456          12     10288           fdatasync\n  \
              1.00    0.001234          12         3         1 fsync\n\
            ------ ----------- ----------- --------- --------- ----------------\n\
            100.00    0.124690          12     10291         1 total\n";
        assert_eq!(parse_sync_calls(summary), Some(10_291));
        assert_eq!(parse_sync_calls(""), None);
    }
}
