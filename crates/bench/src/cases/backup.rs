//! The cases `backup` and `backup-nodes`: the cost of a backup and a restore, and how a backup uses
//! many nodes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::bulk::Action;
use super::cpu::start;
use super::shim::Shim;
use super::{FIXED_MEMORY, Run, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::machine::children_cpu_time;
use crate::session::Load;
use crate::temp_dir::TempDir;

const VALUE_BYTES: u64 = 256;
const NODES: usize = 12;
const WORKERS: usize = 4;
const READ_DELAY: Duration = Duration::from_millis(1);
/// Targets. The CPU times are relative to version 0.3.0, by the number of partitions.
const RESTORE_CPU_RATIOS_MAX: [(&str, f64); 2] = [("4", 0.7), ("256", 1.0)];
const BACKUP_CPU_RATIO_MAX: f64 = 1.1;
const LEAST_BUSY_SHARE_MIN: f64 = 0.5;

/// The cost of one `kvctl` command, including the compactions that it causes.
#[derive(Clone, Copy, Debug)]
struct Cost {
    seconds: f64,
    kvctl_cpu_seconds: f64,
    nodes_cpu_seconds: f64,
    nodes_written_bytes: u64,
}

/// Runs the case `backup`. Each round restores the same backup, and backs up the result.
pub fn cost(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let (config, bytes) = (run.session.config.clone(), run.sizes.backup_bytes);
    let source = TempDir::create(config.dir.join("source"))?;
    let mut configs = vec![config.clone()];
    configs.extend(baseline.map(|it| ClusterConfig { binaries: it.to_owned(), ..config.clone() }));
    {
        // The baseline may not read a newer format.
        let cluster = start(configs.last().unwrap_or(&config), "loaded", &FIXED_MEMORY)?;
        let load = Load::small("put", 0.0, 1, bytes / VALUE_BYTES);
        run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
        cluster.kvctl(&["backup", "create", text(&source)?])?;
    }
    RESTORE_CPU_RATIOS_MAX.into_iter().try_for_each(|it| compare(run, &configs, &source, it))
}

fn compare(
    run: &mut Run,
    configs: &[ClusterConfig],
    source: &TempDir,
    (partitions, ratio_max): (&str, f64),
) -> Result<()> {
    let (mut costs, bytes) = (vec![Vec::new(); configs.len()], run.sizes.backup_bytes);
    for _ in 0..run.rounds() {
        for (config, costs) in configs.iter().zip(&mut costs) {
            let cluster = start(
                config,
                "restored",
                &[&["--partitions", partitions][..], &FIXED_MEMORY].concat(),
            )?;
            let copy = TempDir::create(config.dir.join("copy"))?;
            let restore = measure(run, &cluster, &["restore", text(source)?])?;
            costs.push([measure(run, &cluster, &["backup", "create", text(&copy)?])?, restore]);
            eprintln!("  ... {:.1?}", costs.last());
        }
    }
    for (index, (name, ratio_max)) in
        [("backup", BACKUP_CPU_RATIO_MAX), ("restore", ratio_max)].into_iter().enumerate()
    {
        let name = format!("{name}, {partitions} partitions");
        for (costs, version) in costs.iter().zip(["", ", baseline"]) {
            let of = |value: &dyn Fn(Cost) -> f64| {
                median(costs.iter().map(|it| value(it[index])), 0, "").0
            };
            let figures = format!(
                "{:.0} MiB/s; CPU: {:.1} s in kvctl, {:.1} s in the nodes; each node writes {:.1} times the data",
                of(&|it| (bytes >> 20) as f64 / it.seconds),
                of(&|it| it.kvctl_cpu_seconds),
                of(&|it| it.nodes_cpu_seconds),
                of(&|it| it.nodes_written_bytes as f64 / 3.0 / bytes as f64),
            );
            run.record(&format!("{name}{version}"), figures);
        }
        if let [now, before] = &costs[..] {
            let cpu =
                |costs: &[Cost; 2]| costs[index].kvctl_cpu_seconds + costs[index].nodes_cpu_seconds;
            let (ratio, text) =
                median(now.iter().zip(before).map(|it| cpu(it.0) / cpu(it.1)), 2, "times");
            let target = format!("<= {ratio_max} times");
            run.record_with_target(&format!("{name}: CPU"), text, &target, ratio <= ratio_max);
        }
    }
    Ok(())
}

/// Runs the case `backup-nodes`.
pub fn many_nodes(run: &mut Run) -> Result<()> {
    let shim = Shim::build(&run.session.config.dir)?;
    let config = ClusterConfig { environment: shim.environment(), ..run.session.config.clone() };
    let arguments = ["--nodes", &NODES.to_string(), "--", "--block-cache-bytes", "8MiB"];
    let mut cluster = start(&config, "many", &arguments)?;
    // Values of this size are in blob files, so each needs a disk read.
    let keys = (run.sizes.backup_bytes / 4) >> 12;
    let load = Load { value_bytes: 4 << 10, ..Load::small("put", 0.0, 1, keys) };
    run.bulk(&cluster, &load.plan(0), 0..keys, Action::Put)?;
    cluster.restart(&arguments[2..])?;
    run.settle(&cluster)?;
    shim.start(READ_DELAY)?;
    let (mut ratios, mut shares) = (Vec::new(), Vec::new());
    for _ in 0..run.rounds() {
        let seconds = |flags: &[&str]| {
            let target = TempDir::create(config.dir.join("copy"))?;
            let cost =
                measure(run, &cluster, &[&["backup", "create", text(&target)?], flags].concat())?;
            anyhow::Ok((cost.seconds, least_busy_share(&target)?))
        };
        let ((four, _), (default, share)) = (seconds(&["--concurrency", "4"])?, seconds(&[])?);
        ratios.push(four / default);
        shares.push(share);
    }
    run.record("rate against four partitions at a time", median(ratios, 2, "times").1);
    let (share, figure) = median(shares, 2, "of the average");
    let target = format!(">= {LEAST_BUSY_SHARE_MIN}");
    run.record_with_target(
        "partitions read by the least busy node",
        figure,
        &target,
        share >= LEAST_BUSY_SHARE_MIN,
    );

    let shared = TempDir::create(config.dir.join("shared"))?;
    in_parts(&cluster, &["backup", "create", text(&shared)?])?;
    ensure!(shim.stop()?.reads > 0, "the shim saw no disk reads");
    drop(cluster);
    let outputs =
        in_parts(&start(&run.session.config, "restored", &[])?, &["restore", text(&shared)?])?;
    let restored = outputs.iter().find_map(|output| output["records"].as_u64()).unwrap_or(0);
    let name = "keys restored from the backup of four workers";
    run.record_with_target(name, restored.to_string(), &keys.to_string(), restored == keys);
    Ok(())
}

fn measure(run: &Run, cluster: &Cluster, arguments: &[&str]) -> Result<Cost> {
    let (nodes, kvctl, started) = (cluster.usage(), children_cpu_time(), Instant::now());
    cluster.kvctl(arguments)?;
    let (seconds, kvctl) = (started.elapsed().as_secs_f64(), children_cpu_time() - kvctl);
    run.settle(cluster)?;
    let after = cluster.usage();
    Ok(Cost {
        seconds,
        kvctl_cpu_seconds: kvctl.as_secs_f64(),
        nodes_cpu_seconds: after.cpu_time.saturating_sub(nodes.cpu_time).as_secs_f64(),
        nodes_written_bytes: after.write_call_bytes.saturating_sub(nodes.write_call_bytes),
    })
}

/// Runs a command in several parts at the same time, and returns their JSON outputs.
fn in_parts(cluster: &Cluster, arguments: &[&str]) -> Result<Vec<Value>> {
    let work = |number: usize| {
        let flags = ["-o", "json", "--part", &format!("{number}/{WORKERS}")];
        Ok(serde_json::from_str(&cluster.kvctl(&[arguments, &flags].concat())?)?)
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|it| scope.spawn(move || work(it))).collect();
        workers.into_iter().map(|it| it.join().expect("a worker does not panic")).collect()
    })
}

/// Returns how many partitions the least used node has served for the only backup in a directory,
/// relative to the average.
fn least_busy_share(target: &TempDir) -> Result<f64> {
    let file = std::fs::read_dir(target.path().join("backups"))?.next().context("no backup")??;
    let manifest: Value = serde_json::from_slice(&std::fs::read(file.path())?)?;
    let points = manifest["partitions"].as_array().context("no partitions")?;
    let served = |node: usize| points.iter().filter(|it| it["node"] == format!("n{node}")).count();
    Ok((1..=NODES).map(served).min().unwrap_or(0) as f64 * NODES as f64 / points.len() as f64)
}

pub fn text(directory: &TempDir) -> Result<&str> {
    directory.path().to_str().context("the path is not UTF-8")
}
