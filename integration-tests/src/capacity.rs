//! Clusters with far more data than memory, in three cases. The modules `outage` and `large` have the
//! others.
//!
//! In the first case, the cluster is loaded, a node joins, a node is killed and restarted, and
//! every key is read back. The clients of [hot keys](crate::hot_keys) run under the linearizability
//! checker meanwhile.
//!
//! Nodes run with default settings, each in its own memory cgroup. No rate or latency makes the run
//! fail; a wrong or missing value, a history that is not linearizable, or a node that exits does.

mod cgroup;
mod clients;
mod costs;
mod data;
mod large;
mod meter;
mod monitor;
mod outage;
mod probe;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvapi::plans::{PlanPhase, PlanRecord};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;

use crate::checker;
use crate::churn::{kvctl_with_retries, start_plan};
use crate::cluster::{Cluster, ClusterOptions, find_binary};
use crate::history::{Operation, RunClock};
use crate::hot_keys::{HotKeyClient, Protocol, Shared};
use crate::outage::{Commits, bulk};
use crate::plans::wait_plan;
use crate::wait::{hold, wait_for};
use cgroup::Cgroups;
use clients::Clients;
use data::Data;
use monitor::Monitor;

/// The last node joins the first node's zone and takes half of its data.
const NODES: [&str; 4] = ["n1", "n2", "n3", "n4"];
/// The node that is killed. It holds all partitions.
const KILLED: usize = 1;
const GIBIBYTES_DEFAULT: f64 = 10.0;
const MEMORY_MEBIBYTES_DEFAULT: u64 = 1024;
const SMALL_KEYS_DEFAULT: u64 = 1_000_000;
const RATE_DEFAULT: u32 = 1000;
/// Disk space for each GiB of data: three and a half replicas, and a quarter more for compactions.
const DISK_PER_GIB: f64 = 3.5 * 1.25;
/// GiB for the WAL, Raft log and disk reserve of all nodes.
const DISK_FIXED_GIB: f64 = 6.0;
const GIB: f64 = (1 << 30) as f64;
/// `TMPFS_MAGIC` of statfs(2).
const TMPFS: u32 = 0x0102_1994;
/// Timeout of the join, and of each stage of the restart.
const STAGE_TIMEOUT: Duration = Duration::from_secs(1200);
/// Timeout of one call of the Rust client, with its retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of clients under the linearizability checker, and the interval between their bursts.
const CHECKED_CLIENTS: u32 = 4;
const CHECKED_PACE: Duration = Duration::from_millis(100);

/// Runs three nodes with more data than memory through a join, a crash, an outage and the move of a
/// large partition.
///
/// Data is stored in TMPDIR. Set KVNODE and KVCTL to use other binaries than those in this binary's
/// directory.
#[derive(Clone, Debug, clap::Parser)]
pub struct Options {
    /// Run only this case.
    #[arg(long, value_enum)]
    pub case: Option<Case>,
    /// GiB of values on each of the three initial nodes, such as 0.25 (default: 10 for join, 4 for
    /// outage, 6 for large).
    #[arg(long)]
    pub gibibytes: Option<f64>,
    /// Memory limit of each node, page cache included (default: 1024, and 512 for large).
    #[arg(long)]
    pub memory_mebibytes: Option<u64>,
    /// For join and outage: number of partitions.
    #[arg(long, default_value_t = 256)]
    pub partitions: u32,
    /// Keys with values of 32 to 512 bytes (default: a million for join, ten million for large). The
    /// rest of the data is in values of 4 to 256 KiB.
    #[arg(long)]
    pub small_keys: Option<u64>,
    /// For join and large: length in seconds of each timed phase.
    #[arg(long, default_value_t = 30)]
    pub seconds: u64,
    /// Operations per second in the paced phases (default: 1000 for join, 2000 for large).
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// For join: throttle of snapshot transfers, in bytes per second.
    #[arg(long, default_value = "128MiB")]
    pub throttle: String,
    /// For outage: requests that the bulk load has in flight.
    #[arg(long, default_value_t = bulk::WORKERS, value_parser = clap::value_parser!(u16).range(1..))]
    pub writers: u16,
}

/// The scenario to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Case {
    /// A fourth node joins, a node is killed and restarted, and every key is read back.
    Join,
    /// On disks of the recommended size, a node is down while all data is overwritten. Later its
    /// disk is replaced.
    Outage,
    /// Under steady writes, one large partition goes through a move with leader changes, an outage, a
    /// scrub, a backup and a mirror.
    Large,
}

impl Options {
    fn memory_mebibytes(&self) -> u64 {
        self.memory_mebibytes.unwrap_or(MEMORY_MEBIBYTES_DEFAULT)
    }
}

/// Runs the chosen case, or all.
pub async fn run(options: &Options) -> anyhow::Result<()> {
    let is_chosen = |case: Case| options.case.is_none_or(|chosen| chosen == case);
    if is_chosen(Case::Join) {
        println!("==== join");
        Box::pin(run_join(options)).await?;
    }
    if is_chosen(Case::Outage) {
        println!("==== outage");
        Box::pin(outage::run(options)).await?;
    }
    if is_chosen(Case::Large) {
        println!("==== large");
        Box::pin(large::run(options)).await?;
    }
    Ok(())
}

/// Runs all phases and prints the results of each when it ends.
async fn run_join(options: &Options) -> anyhow::Result<()> {
    let started = Instant::now();
    let gibibytes = options.gibibytes.unwrap_or(GIBIBYTES_DEFAULT);
    check_disk(gibibytes * DISK_PER_GIB + DISK_FIXED_GIB)?;
    let small_keys = options.small_keys.unwrap_or(SMALL_KEYS_DEFAULT);
    let data = Data::new(small_keys, (gibibytes * GIB) as u64)?;
    println!("{data}; {} MiB of memory for each node", options.memory_mebibytes());
    let cgroups = Cgroups::create(&NODES, options.memory_mebibytes() << 20)?;
    let binary = Some(cgroups.launcher(&find_binary("kvnode", "KVNODE")?)?);
    let cluster_options =
        ClusterOptions { partitions: options.partitions, binary, ..Default::default() };
    let mut cluster = Cluster::start(cluster_options).await?;
    cluster.add_spare("z1").await?;
    let clients = Arc::new(Clients::new(cluster.routing_client(CALL_TIMEOUT).await?, data));

    let mut monitor = Monitor::new(&cluster, &cgroups);
    let result = tokio::select! {
        result = Box::pin(phases(&cluster, &clients, options)) => result,
        exited = monitor.watch(|| clients.meter.progress()) => Err(exited),
    };
    if result.is_err() {
        clients.meter.end_phase();
    }
    monitor.report();
    let verdict = checker::check(&result?, cluster.directory())?;
    println!("linearizable: {verdict:?}");
    clients.check()?;
    println!("all {} keys were read back and compared", data.keys());
    cluster.finish()?;
    println!("passed in {:.0?}", started.elapsed());
    Ok(())
}

/// Fails unless the temporary directory is on a disk with `needed` GiB free.
fn check_disk(needed: f64) -> anyhow::Result<()> {
    let directory = std::env::temp_dir();
    let shown = directory.display();
    let disk = rustix::fs::statfs(&directory).with_context(|| format!("cannot read {shown}"))?;
    ensure!(disk.f_type as u32 != TMPFS, "{shown} is a tmpfs: set TMPDIR to a directory on a disk");
    let free = disk.f_bavail as f64 * disk.f_bsize as f64 / GIB;
    ensure!(
        free >= needed,
        "{shown} has {free:.0} GiB free, but the run needs {needed:.0} GiB: free some space, set TMPDIR, or lower \
         --gibibytes"
    );
    Ok(())
}

/// Runs the phases of the join case, and returns the history of the checked clients.
async fn phases(
    cluster: &Cluster,
    clients: &Arc<Clients>,
    options: &Options,
) -> anyhow::Result<Vec<Operation>> {
    let (meter, length) = (&clients.meter, Duration::from_secs(options.seconds));
    let (shared, clock) = (Arc::<Shared>::default(), RunClock::start());
    let mut checked = JoinSet::new();
    for number in 0..CHECKED_CLIENTS {
        let random = SmallRng::seed_from_u64(number.into());
        let client = HotKeyClient::new(
            number,
            &cluster.addresses(),
            Protocol::Http,
            random,
            Arc::clone(&shared),
        );
        checked.spawn(client.run(CHECKED_PACE, clock));
    }
    meter.phase("load", clients.load()).await?;

    let timed = async || {
        hold(length).await;
        Ok(())
    };
    let paced = Some(options.rate.unwrap_or(RATE_DEFAULT));
    meter.phase("mix, unpaced", clients.mix_during(None, timed())).await?;
    meter.phase("mix, paced", clients.mix_during(paced, timed())).await?;
    meter.phase("n4 joins", clients.mix_during(paced, join(cluster, options))).await?;
    let kill = async {
        // Wait first, so that the node has a WAL to replay and requests in flight.
        hold(length / 10).await;
        cluster.node(KILLED).kill()?;
        timed().await
    };
    meter.phase("n2 is killed", clients.mix_during(paced, kill)).await?;
    meter.phase("n2 restarts", clients.mix_during(paced, restart(cluster))).await?;
    meter.phase("mix, paced, four nodes", clients.mix_during(paced, timed())).await?;

    shared.stop.store(true, Ordering::Relaxed);
    meter.phase("read back", clients.read_back()).await?;
    let histories = checked.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    Ok(histories.concat())
}

/// Joins the spare, and ends the grace period so that the old replicas are deleted.
async fn join(cluster: &Cluster, options: &Options) -> anyhow::Result<()> {
    let started = Instant::now();
    kvctl_with_retries(cluster, &["migrate", "throttle", "--bytes-per-second", &options.throttle])
        .await?;
    let commands = [vec!["plan", "clear"], vec!["join", NODES[3]], vec!["plan", "apply", "--yes"]];
    start_plan(cluster, &commands, 0).await?;
    let is_over = |plan: &PlanRecord| plan.is_serving() || plan.reason.is_some();
    let plan = wait_plan(cluster, "n4 to serve", 0, STAGE_TIMEOUT, is_over).await?;
    ensure!(plan.reason.is_none(), "the join was aborted: {:?}", plan.reason);
    let (moves, mebibytes) = (plan.moves.len(), plan.bytes_total >> 20);
    println!("n4 serves after {:.1?}: {moves} moves, {mebibytes} MiB", started.elapsed());
    kvctl_with_retries(cluster, &["migrate", "end-grace", "--yes"]).await?;
    let is_finished = |plan: &PlanRecord| plan.phase == PlanPhase::Finished;
    wait_plan(cluster, "the plan to finish", 0, STAGE_TIMEOUT, is_finished).await?;
    println!("the plan has finished after {:.1?}", started.elapsed());
    Ok(())
}

/// Starts the killed node, and waits until it has applied every entry that was committed before its
/// start.
async fn restart(cluster: &Cluster) -> anyhow::Result<()> {
    let commits = Commits::read(cluster).await?;
    let started = Instant::now();
    cluster.node(KILLED).start()?;
    for path in ["/livez", "/readyz"] {
        let is_ok =
            async || cluster.http_get(KILLED, path).await.map_err(|error| format!("{error:#}"));
        wait_for(&format!("n2's {path}"), STAGE_TIMEOUT, is_ok).await?;
        println!("n2 returns 200 for {path} after {:.1?}", started.elapsed());
    }
    commits.wait_applied(cluster, KILLED, 0, STAGE_TIMEOUT).await?;
    println!("n2 has caught up after {:.1?}", started.elapsed());
    Ok(())
}
