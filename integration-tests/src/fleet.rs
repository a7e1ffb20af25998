//! Runs a cluster of the largest supported size as processes on one machine. A node joins, then a
//! zone is killed and restarted. The clients of [hot keys](crate::hot_keys) run under the
//! linearizability checker meanwhile.
//!
//! Durations are only reported. The run fails on a lost write, a history that is not linearizable,
//! a node that exits, a false or missing alarm before the restart, or an alarm that stays after it.

mod alarms;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures_util::{StreamExt, TryStreamExt, stream};
use kvapi::plans::{PlanPhase, PlanRecord};
use kvapi::{Client, ClientOptions, GetOptions, InitRequest, PutOptions};
use placement::PartitionId;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;

use self::alarms::AlarmMonitor;
use crate::checker;
use crate::churn::{kvctl_with_retries, start_plan};
use crate::cluster::{Cluster, ClusterOptions, Node};
use crate::history::RunClock;
use crate::hot_keys::{HotKeyClient, Protocol, Shared};
use crate::measure::key_in;
use crate::plans::{wait_check, wait_plan};
use crate::wait::{hold, wait_for};

const STAGE_TIMEOUT: Duration = Duration::from_secs(900);
/// The number of clients under the linearizability checker, and the interval between their bursts.
const CHECKED_CLIENTS: u32 = 4;
const CHECKED_PACE: Duration = Duration::from_millis(500);
/// Requests in flight while every partition is written or read.
const WORKERS: usize = 64;
const VALUE_BYTES: usize = 16 << 10;
const LOST_ZONE: &str = "z3";
const IDLE: Duration = Duration::from_secs(15);

/// Starts many nodes in three zones, joins one more, and then kills and restarts a zone.
///
/// Data is stored in TMPDIR. Set KVNODE and KVCTL to use other binaries than those in this binary's
/// directory.
#[derive(Clone, Debug, clap::Parser)]
pub struct Options {
    /// Number of nodes before the join.
    #[arg(long, default_value_t = 120)]
    pub nodes: usize,
    /// Number of partitions.
    #[arg(long, default_value_t = 4096)]
    pub partitions: u32,
    /// Election timeout in seconds. The default suits two cores.
    #[arg(long, default_value_t = 12)]
    pub election_timeout: u64,
}

/// Runs all stages and prints the results of each when it ends.
pub async fn run(options: &Options) -> anyhow::Result<()> {
    let mut stages = Stages { began: Instant::now(), cpu: Vec::new(), checked: Arc::default() };
    let mut cluster = start(options).await?;
    stages.end("all nodes are ready", &cluster);

    // Starting all nodes saturates the machine, and leaves some of them on probation.
    alarms::wait_cleared(cluster.node(0).client_address(), STAGE_TIMEOUT).await?;
    let alarms = AlarmMonitor::start(cluster.node(0).client_address());

    let client = cluster.routing_client(STAGE_TIMEOUT).await?;
    write_everywhere(&client, options.partitions, "first").await?;
    stages.end("every partition is written", &cluster);
    hold(Duration::from_secs(2 * options.election_timeout)).await;
    stages.end("settling", &cluster);
    hold(IDLE).await;
    stages.end("idle", &cluster);

    let clock = RunClock::start();
    let mut checked = JoinSet::new();
    for number in 0..CHECKED_CLIENTS {
        let random = SmallRng::seed_from_u64(number.into());
        let shared = Arc::clone(&stages.checked);
        let client =
            HotKeyClient::new(number, &cluster.addresses(), Protocol::Http, random, shared);
        checked.spawn(client.run(CHECKED_PACE, clock));
    }
    grow(&mut cluster, &mut stages).await?;

    let lost = || cluster.nodes().iter().filter(|node| node.zone == LOST_ZONE);
    for node in lost() {
        alarms.expect_loss_of(&node.name);
    }
    Node::kill_all(lost());
    write_everywhere(&client, options.partitions, "second").await?;
    stages.end("a zone is killed, and every partition is written again", &cluster);

    // The starting nodes take the CPU from the others, so alarms about those may now be true.
    let alarms_verdict = alarms.finish();

    lost().try_for_each(Node::start)?;
    wait_ready(&cluster).await?;
    stages.end("the zone is ready again", &cluster);
    wait_check(&cluster, STAGE_TIMEOUT).await?;
    stages.end("`kvctl check` passes", &cluster);
    alarms::wait_cleared(cluster.node(0).client_address(), STAGE_TIMEOUT).await?;
    stages.end("no alarm is left", &cluster);

    stages.checked.stop.store(true, Ordering::Relaxed);
    for prefix in ["first", "second"] {
        read_everywhere(&client, options.partitions, prefix).await?;
    }
    stages.end("every key is read back", &cluster);

    let histories = checked.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    println!("linearizable: {:?}", checker::check(&histories.concat(), cluster.directory())?);
    alarms_verdict?;
    cluster.finish()
}

async fn start(options: &Options) -> anyhow::Result<Cluster> {
    let &Options { nodes, partitions, election_timeout } = options;
    let arguments = vec![
        format!("--nodes-per-machine={nodes}"),
        // The default is shorter than this election timeout, and limits the wait for busy nodes.
        format!("--request-timeout={}s", 5 * election_timeout),
    ];
    let cluster_options = ClusterOptions { nodes, partitions, arguments, ..Default::default() };
    let cluster = Cluster::start_without_bootstrap(cluster_options).await?;
    let mut request = InitRequest::new(cluster.nodes().iter().map(Node::peer_address).collect());
    request.partitions = partitions;
    request.election_timeout_ms = Some(election_timeout * 1000);
    let client_options = ClientOptions { deadline: STAGE_TIMEOUT, ..Default::default() };
    let client = Client::new(cluster.client().endpoints(), client_options);

    // While all nodes connect to each other, some may accept the cluster too late. Repeating the
    // request is safe.
    let init = async || client.init(&request).await.map_err(|error| error.to_string());
    wait_for("the cluster to be initialized", STAGE_TIMEOUT, init).await?;

    wait_ready(&cluster).await?;
    Ok(cluster)
}

async fn wait_ready(cluster: &Cluster) -> anyhow::Result<()> {
    for (index, node) in cluster.nodes().iter().enumerate() {
        let is_ready =
            async || cluster.http_get(index, "/readyz").await.map_err(|error| format!("{error:#}"));
        wait_for(&format!("{} to be ready", node.name), STAGE_TIMEOUT, is_ready).await?;
    }
    Ok(())
}

async fn grow(cluster: &mut Cluster, stages: &mut Stages) -> anyhow::Result<()> {
    let spare = cluster.add_spare("z1").await?;
    stages.end("a spare has registered", cluster);
    let name = cluster.node(spare).name.as_str();
    start_plan(
        cluster,
        &[vec!["plan", "clear"], vec!["join", name], vec!["plan", "apply", "--yes"]],
        0,
    )
    .await?;
    let is_over = |plan: &PlanRecord| plan.is_serving() || plan.reason.is_some();
    let plan = wait_plan(cluster, "the new node to serve", 0, STAGE_TIMEOUT, is_over).await?;
    ensure!(plan.reason.is_none(), "the join was aborted: {:?}", plan.reason);
    stages.end("the new node serves", cluster);
    let (moves, replicas, nodes) =
        (plan.moves.len(), 3 * cluster.partitions(), cluster.nodes().len());
    println!(
        "{moves} of {replicas} replicas have moved: {:.3}%, beside 1/{nodes} = {:.3}%",
        100.0 * moves as f64 / f64::from(replicas),
        100.0 / nodes as f64
    );
    kvctl_with_retries(cluster, &["migrate", "end-grace", "--yes"]).await?;
    let is_finished = |plan: &PlanRecord| plan.phase == PlanPhase::Finished;
    wait_plan(cluster, "the plan to finish", 0, STAGE_TIMEOUT, is_finished).await?;
    stages.end("the old replicas are deleted", cluster);
    Ok(())
}

/// Returns one key per partition, with a value derived from the key.
fn records(partitions: u32, prefix: &str) -> impl Iterator<Item = (String, Vec<u8>)> {
    (0..partitions).map(move |number| {
        let key = key_in(PartitionId::new(number), partitions, prefix);
        let value = key.bytes().cycle().take(VALUE_BYTES).collect();
        (key, value)
    })
}

async fn write_everywhere(client: &Client, partitions: u32, prefix: &str) -> anyhow::Result<()> {
    let write = async |(key, value): (String, Vec<u8>)| {
        // A write with an unknown outcome is safe to retry, because each key has only one value.
        let put = async || {
            client
                .put(key.as_bytes(), value.clone().into(), &PutOptions::default())
                .await
                .map_err(|error| error.to_string())
        };
        wait_for(&format!("a write of {key}"), STAGE_TIMEOUT, put).await.map(drop)
    };
    stream::iter(records(partitions, prefix))
        .map(write)
        .buffer_unordered(WORKERS)
        .try_collect()
        .await
}

async fn read_everywhere(client: &Client, partitions: u32, prefix: &str) -> anyhow::Result<()> {
    let read = async |(key, value): (String, Vec<u8>)| {
        let found = client.get(key.as_bytes(), GetOptions::default()).await?.into_value();
        ensure!(found.is_some_and(|found| found.bytes == value), "{key} is missing or wrong");
        Ok(())
    };
    stream::iter(records(partitions, prefix))
        .map(read)
        .buffer_unordered(WORKERS)
        .try_collect()
        .await
}

/// Prints the duration and resource usage of each stage.
struct Stages {
    began: Instant,
    /// The CPU time of each node when the stage began.
    cpu: Vec<Duration>,
    checked: Arc<Shared>,
}

impl Stages {
    fn end(&mut self, what: &str, cluster: &Cluster) {
        let took = std::mem::replace(&mut self.began, Instant::now()).elapsed();
        self.cpu.resize(cluster.nodes().len(), Duration::ZERO);
        let (mut percents, mut mebibytes) = (Vec::new(), Vec::new());
        for (node, before) in cluster.nodes().iter().zip(&mut self.cpu) {
            let now = node.cpu_time().unwrap_or_default();
            if let Ok(resident) = node.resident_bytes() {
                percents
                    .push(100.0 * now.saturating_sub(*before).as_secs_f64() / took.as_secs_f64());
                mebibytes.push((resident >> 20) as f64);
            }
            *before = now;
        }
        let [(cpu, cpu_max), (memory, memory_max)] = [percents, mebibytes].map(|values| {
            (
                values.iter().sum::<f64>() / values.len() as f64,
                values.into_iter().fold(0.0, f64::max),
            )
        });
        let [operations, unknown] =
            [&self.checked.operations, &self.checked.unknown].map(|it| it.load(Ordering::Relaxed));
        println!(
            "{what}: {took:.1?}; per node {cpu:.2}% of a core (at most {cpu_max:.2}), {memory:.0} MiB (at most \
             {memory_max:.0}); {operations} checked operations so far, {unknown} with an unknown outcome"
        );
    }
}
