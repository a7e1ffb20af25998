//! An outage at full size. Three nodes run with default settings, each in a memory cgroup and on a
//! disk of the size that `docs/sizing.md` recommends. One node is down while all data is
//! overwritten, and then restarts. Later its disk is replaced.
//!
//! The run fails if a node exits, a value is wrong, a request fails, or the disks stay too full.
//! Only the bulk load may be rejected by flow control; a [probe](super::probe) on each of the other
//! nodes must see no errors.

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use kvapi::NodeStage;
use kvapi::plans::{PlanPhase, PlanRecord};

use super::cgroup::Cgroups;
use super::monitor::Monitor;
use super::probe::Probe;
use super::{GIB, Options, STAGE_TIMEOUT, check_disk};
use crate::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use crate::command::output_of;
use crate::outage::bulk::Bulk;
use crate::outage::volume::{Volume, start_on, used_bytes};
use crate::outage::{Commits, peak_resident_bytes};
use crate::plans::{kvctl_ok, wait_plan};
use crate::wait::{hold, wait_for};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const OTHERS: [usize; 2] = [0, 1];
const ABSENT: usize = 2;
const GIBIBYTES_DEFAULT: f64 = 4.0;
/// Timeout for disk usage to fall to its limit after the node has returned.
const SPACE_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between samples of disk usage.
const DISK_POLL: Duration = Duration::from_millis(100);
/// A sample consists of every n-th key.
const SAMPLE_STEP: usize = 16;
/// Time for the other nodes to see that a killed node's connections are closed.
const DISCONNECT_TIME: Duration = Duration::from_millis(200);

/// The state that the phases share.
struct Run<'a> {
    cluster: &'a Cluster,
    bulk: &'a Bulk,
    /// The size of each disk.
    disk_bytes: u64,
    /// The limit on each disk's usage after space has been reclaimed.
    used_bytes_max: u64,
    throttled: Cell<u64>,
    failures: Cell<u64>,
}

/// Runs all phases and prints the results of each when it ends.
pub async fn run(options: &Options) -> anyhow::Result<()> {
    let started = Instant::now();
    let kvnode = find_binary("kvnode", "KVNODE")?;
    let bytes = (options.gibibytes.unwrap_or(GIBIBYTES_DEFAULT) * GIB) as u64;
    ensure!(bytes > 0, "--gibibytes must be positive");
    let bulk = Bulk::mixed(bytes).with_workers(options.writers);
    let default = |setting: &str| default_bytes(&kvnode, options.memory_mebibytes(), setting);
    let used_bytes_max = bulk.live_bytes() * 3 / 2 + default("wal_bytes_max")?;
    let disk_bytes = used_bytes_max + default("disk_reserve_bytes")?;
    // One more GiB for the file systems' own data and the logs.
    check_disk(NODES.len() as f64 * disk_bytes as f64 / GIB + 1.0)?;

    let cgroups = Cgroups::create(&NODES, options.memory_mebibytes() << 20)?;
    let mut volumes =
        NODES.iter().map(|_| Volume::ext4(disk_bytes)).collect::<anyhow::Result<Vec<_>>>()?;
    println!(
        "{} MiB in {} values; {} MiB of memory and {} MiB of disk for each node",
        bulk.live_bytes() >> 20,
        bulk.keys(),
        options.memory_mebibytes(),
        volumes[ABSENT].available_bytes()? >> 20,
    );
    let binary = Some(cgroups.launcher(&kvnode)?);
    let cluster_options =
        ClusterOptions { partitions: options.partitions, binary, ..Default::default() };
    let cluster = Box::pin(start_on(&volumes, cluster_options)).await?;

    let (throttled, failures) = Default::default();
    let run =
        Run { cluster: &cluster, bulk: &bulk, disk_bytes, used_bytes_max, throttled, failures };
    let progress = || {
        let used = mebibytes(&used_bytes(&cluster).ok()?);
        let transferred = bulk.transferred_bytes() >> 20;
        Some(format!("{transferred} MiB written and read so far; disk MiB {used:?}"))
    };
    let mut monitor = Monitor::new(&cluster, &cgroups);
    let result = tokio::select! {
        result = Box::pin(run.phases(&mut volumes)) => result,
        exited = monitor.watch(progress) => Err(exited),
    };
    monitor.report();
    let (throttled, failures) = (run.throttled.get(), run.failures.get());
    println!("{failures} requests failed; flow control rejected {throttled} of the bulk load");
    result?;
    ensure!(failures == 0, "{failures} requests failed; see the lines that start with FAILED");
    cluster.finish()?;
    println!("passed in {:.0?}", started.elapsed());
    Ok(())
}

impl Run<'_> {
    async fn phases(&self, volumes: &mut Vec<Volume>) -> anyhow::Result<()> {
        let (cluster, bulk) = (self.cluster, self.bulk);
        self.phase("load", Box::pin(bulk.write_round(cluster, &cluster.running()))).await?;

        self.kill().await?;
        let overwrite = bulk.write_round(cluster, &OTHERS);
        self.phase("n3 is away, and all data is overwritten", Box::pin(overwrite)).await?;
        self.phase("n3 returns", Box::pin(self.catch_up())).await?;
        self.phase("space comes back", Box::pin(self.wait_for_space())).await?;
        let sample = bulk.verify(cluster, ABSENT, SAMPLE_STEP);
        self.phase("a sample is read from n3", Box::pin(sample)).await?;

        self.kill().await?;
        // Drop the old disk first, so that the machine needs space for only three.
        volumes.truncate(ABSENT);
        volumes.push(Volume::ext4(self.disk_bytes)?);
        volumes[ABSENT].attach(cluster.node(ABSENT))?;
        self.phase("n3's disk is replaced", Box::pin(self.replace())).await?;
        self.phase("space comes back", Box::pin(self.wait_for_space())).await?;
        self.phase("read back", Box::pin(self.read_back())).await
    }

    /// Runs `work` concurrently with the probes, and prints the measurements even if `work` fails.
    async fn phase(
        &self,
        name: &str,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        println!("== {name}");
        let (started, transferred_before) = (Instant::now(), self.bulk.transferred_bytes());
        let is_over = Cell::new(false);
        let timed = async {
            let result = work.await;
            is_over.set(true);
            (result, started.elapsed())
        };
        let probes = try_join_all(OTHERS.map(|node| Probe::run(self.cluster.node(node), &is_over)));
        let ((result, elapsed), probes, disk_peaks) =
            tokio::join!(timed, probes, self.disk_peaks(&is_over));

        let transferred = (self.bulk.transferred_bytes() - transferred_before) >> 20;
        let errors = self.bulk.take_errors();
        println!(
            "{elapsed:.1?}; bulk load: {transferred} MiB, throttled {}, failed {:?}",
            errors.throttled, errors.failed
        );
        self.throttled.set(self.throttled.get() + errors.throttled);
        self.failures.set(self.failures.get() + errors.failures());
        for probe in probes? {
            println!("{probe}");
            self.failures.set(self.failures.get() + probe.errors.failures());
        }
        let resident: Vec<u64> =
            self.cluster.nodes().iter().map(|it| peak_resident_bytes(it).unwrap_or(0)).collect();
        println!("peak resident MiB since each node's start {:?}", mebibytes(&resident));
        println!(
            "peak disk MiB {:?} of {}, now {:?}",
            mebibytes(&disk_peaks?),
            self.disk_bytes >> 20,
            mebibytes(&used_bytes(self.cluster)?)
        );
        result
    }

    async fn disk_peaks(&self, is_over: &Cell<bool>) -> anyhow::Result<Vec<u64>> {
        let mut peaks = used_bytes(self.cluster)?;
        while !is_over.get() {
            hold(DISK_POLL).await;
            for (peak, used) in peaks.iter_mut().zip(used_bytes(self.cluster)?) {
                *peak = used.max(*peak);
            }
        }
        Ok(peaks)
    }

    /// Kills the node between two phases, when no write is in flight: such a write would
    /// legitimately have an unknown outcome. The elections happen in the next phase.
    async fn kill(&self) -> anyhow::Result<()> {
        self.cluster.node(ABSENT).kill()?;
        hold(DISCONNECT_TIME).await;
        Ok(())
    }

    async fn catch_up(&self) -> anyhow::Result<()> {
        let commits = Commits::read(self.cluster).await?;
        self.cluster.node(ABSENT).start()?;
        commits.wait_applied(self.cluster, ABSENT, 0, STAGE_TIMEOUT).await?;
        self.cluster.wait_node_ready(ABSENT).await
    }

    async fn replace(&self) -> anyhow::Result<()> {
        let cluster = self.cluster;
        cluster.node(ABSENT).start()?;
        wait_for("the new n3 to register", READY_DEADLINE, async || {
            let stage = cluster.info(ABSENT).await.map_err(|error| format!("{error:#}"))?.stage;
            if matches!(stage, NodeStage::Replacement) { Ok(()) } else { Err(format!("{stage:?}")) }
        })
        .await?;
        kvctl_ok(cluster, &["replace", NODES[ABSENT]]).await?;
        kvctl_ok(cluster, &["plan", "apply", "--yes"]).await?;
        let is_over =
            |plan: &PlanRecord| plan.phase == PlanPhase::Finished || plan.reason.is_some();
        let plan = wait_plan(cluster, "the replacement", 0, STAGE_TIMEOUT, is_over).await?;
        ensure!(
            plan.phase == PlanPhase::Finished,
            "the replacement was aborted: {:?}",
            plan.reason
        );
        cluster.wait_node_ready(ABSENT).await
    }

    async fn wait_for_space(&self) -> anyhow::Result<()> {
        let what = format!("every disk to hold at most {} MiB", self.used_bytes_max >> 20);
        println!("waiting for {what}");
        wait_for(&what, SPACE_TIMEOUT, async || {
            let used = used_bytes(self.cluster).map_err(|error| format!("{error:#}"))?;
            let fits = used.iter().all(|bytes| *bytes <= self.used_bytes_max);
            if fits { Ok(()) } else { Err(format!("{:?} MiB", mebibytes(&used))) }
        })
        .await
    }

    /// Reads every key from the new disk, and a sample from the others.
    async fn read_back(&self) -> anyhow::Result<()> {
        for node in OTHERS {
            self.bulk.verify(self.cluster, node, SAMPLE_STEP).await?;
        }
        self.bulk.verify(self.cluster, ABSENT, 1).await
    }
}

/// Returns the default of a size setting for a node with `memory_mebibytes` of memory.
fn default_bytes(kvnode: &Path, memory_mebibytes: u64, setting: &str) -> anyhow::Result<u64> {
    let memory = format!("{memory_mebibytes}MiB");
    let printed =
        output_of(Command::new(kvnode).args(["--print-config", "--memory-bytes", &memory]))?;
    let value = printed.lines().find_map(|line| line.strip_prefix(setting)?.strip_prefix(" = "));
    let value =
        value.with_context(|| format!("kvnode does not print {setting}"))?.trim_matches('"');
    let (number, shift) = [("GiB", 30_u32), ("MiB", 20), ("KiB", 10)]
        .into_iter()
        .find_map(|(unit, shift)| Some((value.strip_suffix(unit)?, shift)))
        .unwrap_or((value, 0));
    let number: u64 =
        number.parse().with_context(|| format!("{setting} is not a size: {value}"))?;
    Ok(number << shift)
}

fn mebibytes(bytes: &[u64]) -> Vec<u64> {
    bytes.iter().map(|bytes| bytes >> 20).collect()
}
