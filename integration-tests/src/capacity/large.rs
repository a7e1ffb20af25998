//! One partition of the yardstick's size, under steady small writes. It is moved, and its leader changes
//! in each stage that lasts. Then it goes through an outage, a scrub, a backup and a mirror.
//!
//! The run fails if finished work is repeated, if the plan's review misjudges its duration, or if the
//! mirror's copy differs from the data set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvapi::plans::{MoveStage, PlanRecord};

use super::cgroup::Cgroups;
use super::clients::Clients;
use super::costs::Costs;
use super::data::Data;
use super::monitor::Monitor;
use super::{CALL_TIMEOUT, DISK_FIXED_GIB, GIB, NODES, Options, check_disk};
use crate::background::Background;
use crate::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use crate::metrics;
use crate::outage::Commits;
use crate::plans::{kvctl_ok, wait_plan};
use crate::wait::{hold, wait_for};

const GIBIBYTES_DEFAULT: f64 = 6.0;
const MEMORY_MEBIBYTES_DEFAULT: u64 = 512;
const SMALL_KEYS_DEFAULT: u64 = 10_000_000;
const RATE_DEFAULT: u32 = 2000;
/// Four replicas, a backup or a mirror with its sorted rows, and a quarter more for compactions.
const DISK_PER_GIB: f64 = 6.0 * 1.25;
/// The node that replaces n3, and that is away later.
const NEW: usize = 3;
const MIRROR_PARTITIONS: u32 = 32;
/// Longer than an election takes.
const LEADER_PAUSE: Duration = Duration::from_secs(3);
const OUTAGE: Duration = Duration::from_secs(30);
/// Twice what the slowest stage takes at the pacer's lowest rate.
const STAGE_TIMEOUT: Duration = Duration::from_secs(1800);
/// A mirror writes every key again as a client, like the load, and shares the machine with the writers.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(5400);
/// Only the pacer limits backups and mirrors.
const READ_RATE: [&str; 2] = ["--bytes-per-second", "1GiB"];

/// Runs all phases and prints the results of each when it ends.
pub async fn run(options: &Options) -> anyhow::Result<()> {
    let started = Instant::now();
    let gibibytes = options.gibibytes.unwrap_or(GIBIBYTES_DEFAULT);
    let memory_mebibytes = options.memory_mebibytes.unwrap_or(MEMORY_MEBIBYTES_DEFAULT);
    check_disk(gibibytes * DISK_PER_GIB + DISK_FIXED_GIB)?;

    let small_keys = options.small_keys.unwrap_or(SMALL_KEYS_DEFAULT);
    let data = Data::new(small_keys, (gibibytes * GIB) as u64)?;
    println!("{data}; {memory_mebibytes} MiB of memory for each node");

    let cgroups = Cgroups::create(&NODES, memory_mebibytes << 20)?;
    let binary = Some(cgroups.launcher(&find_binary("kvnode", "KVNODE")?)?);
    let cluster_options = ClusterOptions { partitions: 1, binary, ..Default::default() };
    let mut cluster = Cluster::start(cluster_options).await?;
    cluster.add_spare("z3").await?;
    let clients = Arc::new(Clients::new(cluster.routing_client(CALL_TIMEOUT).await?, data));

    let run = Run { cluster: &cluster, clients: &clients, data, options };
    let mut monitor = Monitor::new(&cluster, &cgroups);
    let result = tokio::select! {
        result = Box::pin(run.phases()) => result,
        exited = monitor.watch(|| clients.meter.progress()) => Err(exited),
    };
    clients.meter.end_phase();
    monitor.report();
    result?;

    cluster.finish()?;
    println!("passed in {:.0?}", started.elapsed());
    Ok(())
}

/// The state that the phases share.
struct Run<'a> {
    cluster: &'a Cluster,
    clients: &'a Arc<Clients>,
    data: Data,
    options: &'a Options,
}

impl Run<'_> {
    async fn phases(&self) -> anyhow::Result<()> {
        self.clients.meter.phase("load", self.clients.load()).await?;

        let timed = async {
            hold(Duration::from_secs(self.options.seconds)).await;
            Ok(())
        };
        self.under_load("writes alone", timed).await?;
        self.under_load("n4 replaces n3", self.replace()).await?;
        self.under_load("n4 is away", self.outage()).await?;
        self.under_load("scrub", self.kvctl(&["scrub"])).await?;
        self.under_load("backup", self.back_up()).await?;
        Box::pin(self.mirror()).await
    }

    async fn under_load(
        &self,
        name: &'static str,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let rate = self.options.rate.unwrap_or(RATE_DEFAULT);
        self.clients.meter.phase(name, self.clients.write_during(rate, Box::pin(work))).await
    }

    async fn kvctl(&self, arguments: &[&str]) -> anyhow::Result<()> {
        print!("{}", kvctl_ok(self.cluster, arguments).await?);
        Ok(())
    }

    async fn replace(&self) -> anyhow::Result<()> {
        let cluster = self.cluster;
        kvctl_ok(cluster, &["replace", "n3", "n4"]).await?;
        let review = kvctl_ok(cluster, &["plan", "show", "-o", "json"]).await?;
        let review: serde_json::Value = serde_json::from_str(&review)?;
        let expected = review["preview"]["seconds_at_throttle"].as_f64();
        let expected = expected.context("the review has no duration")?;

        let started = Instant::now();
        let costs = Costs::sample(cluster)?;
        kvctl_ok(cluster, &["plan", "apply", "--yes"]).await?;

        let half = self.data.bytes() / 2;
        self.wait_plan("half of the copy", |plan| plan.bytes_done >= half).await?;
        self.change_leader().await?;
        let is_copied = |plan: &PlanRecord| plan.moves[0].step != Some(MoveStage::Copying);
        self.wait_plan("the copy", is_copied).await?;
        let costs = costs.print("copying", cluster)?;

        // The digests take about as long as the copy.
        let third = started.elapsed() / 3;
        hold(third).await;
        self.change_leader().await?;
        self.wait_plan("the new ring", PlanRecord::is_serving).await?;
        let costs = costs.print("catch-up and gate", cluster)?;
        let took = started.elapsed().as_secs_f64();

        hold(third).await;
        self.change_leader().await?;
        let is_compared =
            |plan: &PlanRecord| plan.signals.as_ref().is_some_and(|it| it.unverified == 0);
        self.wait_plan("the comparison after the cut-over", is_compared).await?;
        costs.print("comparison after the cut-over", cluster)?;

        let sent = self.snapshot_bytes_sent().await? / self.data.snapshot_bytes() as f64;
        println!(
            "the review said {expected} s, and it took {took:.0} s; {sent:.2} times the data was sent"
        );
        // The snapshot also has the idempotency rows of the load's last batches.
        ensure!(sent <= 1.1, "the move sent too much");
        ensure!((0.5..=2.0).contains(&(took / expected)), "the review misjudged the duration");
        Ok(())
    }

    async fn wait_plan(
        &self,
        what: &str,
        wanted: impl Fn(&PlanRecord) -> bool,
    ) -> anyhow::Result<()> {
        let is_over = |plan: &PlanRecord| wanted(plan) || plan.reason.is_some();
        let plan = wait_plan(self.cluster, what, 0, STAGE_TIMEOUT, is_over).await?;
        ensure!(plan.reason.is_none(), "the plan was aborted: {:?}", plan.reason);
        Ok(())
    }

    /// Pauses the leader until another node leads.
    async fn change_leader(&self) -> anyhow::Result<()> {
        let leader = self.cluster.leader_of(0, b"any").await?;
        let witness = usize::from(leader == 0);
        self.cluster.node(leader).pause()?;
        hold(LEADER_PAUSE).await;

        let elected = wait_for("another leader", READY_DEADLINE, async || {
            match self.cluster.leader_of(witness, b"any").await {
                Ok(next) if next != leader => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        let elected = elected.await;
        self.cluster.node(leader).resume()?;
        elected
    }

    async fn snapshot_bytes_sent(&self) -> anyhow::Result<f64> {
        metrics::total(self.cluster, "ringkv_snapshot_sent_bytes_total").await
    }

    async fn outage(&self) -> anyhow::Result<()> {
        let cluster = self.cluster;
        cluster.node(NEW).kill()?;
        let sent_before = self.snapshot_bytes_sent().await?;
        hold(OUTAGE).await;

        let retained = metrics::total(cluster, "ringkv_log_retained_bytes").await?;
        let commits = Commits::read(cluster).await?;
        let started = Instant::now();
        cluster.node(NEW).start()?;
        commits.wait_applied(cluster, NEW, 0, STAGE_TIMEOUT).await?;
        cluster.wait_node_ready(NEW).await?;

        let missed = (retained / cluster.running().len().saturating_sub(1) as f64) as u64 >> 20;
        println!("n4 has caught up with {missed} MiB of log after {:.1?}", started.elapsed());
        ensure!(self.snapshot_bytes_sent().await? <= sent_before, "the outage needed a snapshot");
        Ok(())
    }

    async fn back_up(&self) -> anyhow::Result<()> {
        let target = tempfile::Builder::new().prefix("ringkv-backup-").tempdir()?;
        let target = target.path().display().to_string();
        self.kvctl(&[&["backup", "create", &target], &READ_RATE[..]].concat()).await
    }

    /// Mirrors the cluster to one node with more partitions, cuts over, and reads every key there.
    async fn mirror(&self) -> anyhow::Result<()> {
        let options = ClusterOptions {
            nodes: 1,
            zones: 1,
            partitions: MIRROR_PARTITIONS,
            ..Default::default()
        };
        let destination = Cluster::start(options).await?;
        let from = self.cluster.addresses().join(",");
        let to = destination.addresses().join(",");
        let arguments = [&["mirror", &from, &to], &READ_RATE[..]].concat();

        let sync = async {
            let mirror = Background::start(&find_binary("kvctl", "KVCTL")?, &arguments)?;
            wait_for("the initial sync", MIRROR_TIMEOUT, async || {
                let output = mirror.stdout() + &mirror.stderr();
                if output.contains("is complete; following it") { Ok(()) } else { Err(output) }
            })
            .await
        };
        self.under_load("mirror", sync).await?;

        let cut_over = [&arguments[..], &["--cut-over"]].concat();
        self.clients.meter.phase("cutover", self.kvctl(&cut_over)).await?;

        let client = destination.routing_client(CALL_TIMEOUT).await?;
        let readers = Arc::new(Clients::new(client, self.data));
        readers.meter.phase("read back from the mirror", readers.read_back()).await?;
        readers.check()?;
        destination.finish()
    }
}
