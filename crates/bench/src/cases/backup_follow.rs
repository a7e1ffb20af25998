//! The cases `follow`, `follow-cost` and `follow-restore`: continuous and encrypted backups.

use std::io::{BufRead, BufReader, Lines};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use kvapi::batch::BatchOp;
use kvapi::txn::{TXN_PATH, TxnRequest};
use loadgen::Schedule;

use super::backup::text;
use super::bulk::Action;
use super::cpu::start;
use super::{FIXED_MEMORY, Run, backup_catalog, median};
use crate::cluster::Cluster;
use crate::http;
use crate::machine::children_cpu_time;
use crate::session::Load;
use crate::temp_dir::TempDir;

const VALUE_BYTES: u64 = 256;
/// A day at the default interval. Smaller runs have fewer files.
const FILES_PER_GIB: u64 = 2880;

/// Killed on drop.
struct Follower {
    child: Child,
    points: Lines<BufReader<ChildStdout>>,
}

/// Runs the case `follow`. A new follower reads more often at first, so the measured interval starts just before its second point.
pub fn beside_puts(run: &mut Run) -> Result<()> {
    let (interval, load) = (3 * run.sizes.load, Load::small("put", 0.0, 128, run.sizes.get_keys));
    let measure = |has_events: bool, has_follower: bool| {
        let (cluster, target) = (with_cuts(run, "loaded")?, directory(run, "target")?);
        let follower = has_events
            .then(|| Follower::start(run, &cluster, &target, interval.as_secs()))
            .transpose()?;
        let _follower = follower.filter(|_| has_follower);
        run.session.load(&cluster, &load, Schedule::Closed(interval * 11 / 6))?;
        let report = run.session.load(&cluster, &load, Schedule::Closed(interval))?;
        let figures =
            [report.per_second, report.puts.context("no put has succeeded")?.latency_us.p99];
        eprintln!("  ... {figures:.0?}");
        anyhow::Ok(figures)
    };
    let round = |_| Ok([measure(false, false)?, measure(true, true)?]);
    let rounds = (0..run.rounds()).map(round).collect::<Result<Vec<_>>>()?;
    let events = measure(true, false)?[0] / median(rounds.iter().map(|it| it[0][0]), 0, "").0;
    run.record("rate with only the events, one run", format!("{events:.2} times"));
    let (rate, figure) = median(rounds.iter().map(|it| it[1][0] / it[0][0]), 2, "times");
    run.record_with_target("rate", figure, ">= 0.8 times", rate >= 0.8);
    record_ratio(run, "p99", rounds.iter().map(|it| it[1][1] / it[0][1]), 1.5);
    Ok(())
}

/// Runs the case `follow-cost`.
pub fn cost(run: &mut Run) -> Result<()> {
    let (cluster, keys) = (with_cuts(run, "loaded")?, run.sizes.backup_bytes / VALUE_BYTES);
    let (load, target) = (Load::small("put", 0.0, 1, keys), directory(run, "target")?);
    let (once, mut points) = (["backup", "follow", text(&target)?, "--once"], Vec::new());
    for loaded in [0..keys / 10, keys / 10..keys] {
        run.bulk(&cluster, &load.plan(0), loaded.clone(), Action::Put)?;
        let [seconds, own, _] = measure(run, &cluster, &once)?;
        if loaded.start > 0 {
            let changes = (loaded.end - loaded.start) as f64;
            run.record(
                "changes per second",
                format!(
                    "{:.0}, and {:.0} for each core of kvctl",
                    changes / seconds,
                    changes / own
                ),
            );
        }
        let point = |round| {
            run.bulk(&cluster, &load.plan(round as u64), 0..keys / 100, Action::Put)?;
            Ok(measure(run, &cluster, &once)?[2])
        };
        points.push((1..=run.rounds()).map(point).collect::<Result<Vec<_>>>()?);
    }
    let idle = measure(run, &cluster, &once)?[2];
    run.record("CPU time of a point without changes", format!("{idle:.2} s"));
    let mut backups = Vec::new();
    for _ in 0..run.rounds() {
        let copies = directory(run, "copies")?;
        let [plain, encrypted, key] =
            ["plain", "encrypted", "key"].map(|it| copies.path().join(it).display().to_string());
        cluster.kvctl(&["backup", "init", &encrypted, "--key-file", &key])?;
        backups.push([
            measure(run, &cluster, &["backup", "create", &plain])?,
            measure(run, &cluster, &["backup", "create", &encrypted, "--key-file", &key])?,
        ]);
    }
    record_ratio(
        run,
        "CPU for 1% of the keys, against a backup",
        points[1].iter().zip(&backups).map(|(point, it)| point / it[0][2]),
        0.1,
    );
    record_ratio(
        run,
        "CPU with ten times the data",
        points[1].iter().zip(&points[0]).map(|it| it.0 / it.1),
        2.0,
    );
    record_ratio(
        run,
        "CPU of kvctl with encryption",
        backups.iter().map(|it| it[1][1] / it[0][1]),
        1.1,
    );
    Ok(())
}

/// Runs the case `follow-restore`. All data is in the change files, and no key is written twice.
pub fn restore(run: &mut Run) -> Result<()> {
    let (files, keys) =
        ((FILES_PER_GIB * run.sizes.backup_bytes) >> 30, run.sizes.backup_bytes / 4 / VALUE_BYTES);
    let (changes, plain) = (directory(run, "changes")?, directory(run, "plain")?);
    {
        let (cluster, plan) = (
            start(&run.session.config, "loaded", &FIXED_MEMORY)?,
            Load::small("put", 0.0, 1, keys).plan(0),
        );
        let once = ["backup", "follow", text(&changes)?, "--once"];
        cluster.kvctl(&once)?;
        for file in 0..files {
            run.bulk(&cluster, &plan, keys * file / files..keys * (file + 1) / files, Action::Put)?;
            cluster.kvctl(&once)?;
        }
        cluster.kvctl(&["backup", "create", text(&plain)?])?;
    }
    let restore = |arguments: &[&str]| {
        let cluster = start(&run.session.config, "restored", &FIXED_MEMORY)?;
        backup_catalog::cost(kvctl(run, &cluster).arg("restore").args(arguments))
    };
    let round = |_| Ok((restore(&[text(&plain)?])?.0, restore(&[text(&changes)?, "--at", "now"])?));
    let rounds = (0..run.rounds()).map(round).collect::<Result<Vec<_>>>()?;
    record_ratio(
        run,
        &format!("time with {files} change files"),
        rounds.iter().map(|(plain, it)| it.0 / plain),
        2.0,
    );
    let mib = rounds.iter().map(|(_, it)| it.1).max().unwrap_or(0);
    run.record_with_target("memory", format!("{mib} MiB"), "<= 1024 MiB", mib <= 1024);
    Ok(())
}

impl Follower {
    /// Returns after the first point.
    fn start(run: &Run, cluster: &Cluster, target: &TempDir, seconds: u64) -> Result<Self> {
        let arguments = ["backup", "follow", text(target)?, "--interval", &format!("{seconds}s")];
        let mut child = kvctl(run, cluster).args(arguments).stdout(Stdio::piped()).spawn()?;
        let mut follower = Self {
            points: BufReader::new(child.stdout.take().context("no stdout")?).lines(),
            child,
        };
        follower.points.next().context("the follower has exited")??;
        Ok(follower)
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Starts a cluster that has run a transaction, so that every point needs a cut.
fn with_cuts(run: &Run, name: &str) -> Result<Cluster> {
    let cluster = start(&run.session.config, name, &FIXED_MEMORY)?;
    let request = serde_json::to_vec(&TxnRequest::new(
        ["a", "b", "c"].map(|it| BatchOp::put(it, "")).to_vec(),
    ))?;
    let response = http::request(&cluster.addresses()[0], "POST", TXN_PATH, &request)?;
    ensure!(response.status == 200, "{}", response.body);
    Ok(cluster)
}

/// Returns a command's duration, its own CPU time, and its CPU time with that of the nodes.
fn measure(run: &Run, cluster: &Cluster, arguments: &[&str]) -> Result<[f64; 3]> {
    run.settle(cluster)?;
    let (nodes, own, started) = (cluster.usage().cpu_time, children_cpu_time(), Instant::now());
    cluster.kvctl(arguments)?;
    let own = children_cpu_time() - own;
    let cost = [started.elapsed(), own, own + cluster.usage().cpu_time.saturating_sub(nodes)]
        .map(|it| it.as_secs_f64());
    eprintln!("  ... {}: {cost:.2?}", arguments[1]);
    Ok(cost)
}

fn record_ratio(run: &mut Run, name: &str, ratios: impl Iterator<Item = f64>, ratio_max: f64) {
    let (ratio, figure) = median(ratios, 2, "times");
    run.record_with_target(name, figure, &format!("<= {ratio_max} times"), ratio <= ratio_max);
}

fn kvctl(run: &Run, cluster: &Cluster) -> Command {
    let mut command = Command::new(run.session.config.binaries.join("kvctl"));
    command.env("KVCTL_ENDPOINTS", cluster.addresses().join(","));
    command
}

fn directory(run: &Run, name: &str) -> Result<TempDir> {
    TempDir::create(run.session.config.dir.join(name))
}
