//! Pipelined commands that are executed together keep their order, replies, events and failures.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::pin;

use anyhow::{Context, bail, ensure};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, ports};
use integration_tests::measure::key_in;
use integration_tests::plans::{kvctl_ok, wait_check};
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use kvapi::{WatchOptions, Watched};
use placement::PartitionId;
use tokio::time::{Instant, timeout_at};

/// A cluster, and a connection to a spare, which forwards every command.
pub struct Setup {
    pub cluster: Cluster,
    pub redis: Redis,
    pub address: String,
}

impl Setup {
    pub async fn start(nodes: usize) -> anyhow::Result<Self> {
        let options = ClusterOptions { nodes, is_secure: false, ..ClusterOptions::default() };
        Self::add_to(Cluster::start(options).await?).await
    }

    async fn add_to(mut cluster: Cluster) -> anyhow::Result<Self> {
        let port = ports::reserve()?;
        let address = port.address();
        cluster.add_spare_with("z1", &["--redis-addr", &address]).await?;

        let mut redis = Redis::connect(&address).await?;
        wait_for("all partitions", READY_DEADLINE, async || {
            redis.expect("DBSIZE -> :0").await.map_err(|error| error.to_string())
        })
        .await?;
        Ok(Self { cluster, redis, address })
    }
}

/// Returns `count` commands, in which `#` is the command's number.
pub fn numbered(pattern: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| pattern.replace('#', &number.to_string())).collect()
}

pub async fn pipeline(redis: &mut Redis, lines: &[String]) -> anyhow::Result<Vec<String>> {
    redis.pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_has_its_own_reply_and_event() -> anyhow::Result<()> {
    const STEPS: [(&str, &str); 11] = [
        ("SET KEY a", "+OK"),
        ("SET KEY b NX", "$-1"),
        ("INCR KEY", "-ERR value is not an integer or out of range"),
        ("APPEND KEY c", ":2"),
        ("EXPIRE KEY 100", ":1"),
        ("GET KEY", "ac"),
        ("DEL KEY", ":1"),
        ("DEL KEY", ":0"),
        ("HSET KEY f 1", ":1"),
        ("HINCRBY KEY f 1", ":2"),
        ("EXPIRE KEY 100", ":1"),
    ];
    const EVENTS: [&str; 9] =
        ["put", "put", "put", "touch", "delete", "put", "put", "put", "touch"];

    let Setup { cluster, mut redis, .. } = Setup::start(3).await?;
    let client = cluster.routing_client(READY_DEADLINE).await?;
    let mut watch = pin!(client.watch(WatchOptions { all: true, ..WatchOptions::default() }));
    watch.next().await.context("no first token")??;

    for keys in ["k#", "{t}#"] {
        let lines = STEPS.map(|(command, _)| numbered(&command.replace("KEY", keys), 20)).concat();
        let replies = pipeline(&mut redis, &lines).await?;
        ensure!(replies == STEPS.map(|(_, reply)| [reply; 20]).concat(), "{replies:?}");

        let mut events = BTreeMap::<_, Vec<_>>::new();
        let deadline = Instant::now() + READY_DEADLINE;
        while events.values().flatten().count() < EVENTS.len() * 20 {
            let next = timeout_at(deadline, watch.next()).await;
            let next = next.with_context(|| format!("events are missing: {events:?}"))?;
            match next.context("the watch has ended")?? {
                Watched::Put { key, .. } => events.entry(key).or_default().push("put"),
                Watched::Removed { key, .. } => events.entry(key).or_default().push("delete"),
                Watched::Touched { key } => events.entry(key).or_default().push("touch"),
                Watched::Token(_) => {}
                other => bail!("{other:?}"),
            }
        }
        ensure!(events.values().all(|events| *events == EVENTS), "{events:?}");

        let expiring = pipeline(&mut redis, &numbered(&format!("TTL {keys}"), 20)).await?;
        ensure!(expiring.iter().all(|reply| !reply.starts_with(":-")), "{expiring:?}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contended_pipelines_keep_their_order_and_run_once() -> anyhow::Result<()> {
    const KEYS: usize = 24;
    const ROUNDS: usize = 40;
    let Setup { cluster, mut redis, address } = Setup::start(3).await?;

    // Writers count upward through the keys, so a reader that goes downward never sees a smaller count.
    let gets: Vec<_> = numbered("GET k#", KEYS).into_iter().rev().collect();
    let write = async |_| {
        let mut redis = Redis::connect(&address).await?;
        for _ in 0..ROUNDS {
            pipeline(&mut redis, &numbered("INCR k#", KEYS)).await?;
        }
        anyhow::Ok(())
    };
    let read = async |_| -> anyhow::Result<()> {
        loop {
            // A new connection has no failed groups to back off from.
            let replies = pipeline(&mut Redis::connect(&address).await?, &gets).await?;
            let counts = replies.iter().map(|reply| reply.parse::<usize>());
            ensure!(counts.collect::<Result<Vec<_>, _>>()?.is_sorted(), "{replies:?}");
        }
    };

    pipeline(&mut redis, &numbered("SET k# 0", KEYS)).await?;
    tokio::select! {
        written = try_join_all((0..3).map(&write)) => written?,
        failed = try_join_all((0..2).map(&read)) => failed?,
    };

    let counts = pipeline(&mut redis, &gets).await?;
    ensure!(counts == vec![(3 * ROUNDS).to_string(); KEYS], "{counts:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_partition_fails_only_its_own_commands() -> anyhow::Result<()> {
    let Setup { cluster, mut redis, .. } = Setup::start(5).await?;
    cluster.node(3).kill()?;
    cluster.node(4).kill()?;
    let lost = wait_for("partitions without a majority", READY_DEADLINE, async || {
        let availability = cluster.status(0).await.map_err(|error| error.to_string())?.availability;
        let is_settled =
            availability.partitions_electing == 0 && !availability.without_majority.is_empty();
        is_settled.then_some(availability.without_majority).ok_or(availability.now)
    })
    .await?;

    let healthy = (0..cluster.partitions())
        .map(PartitionId::new)
        .filter(|partition| !lost.contains(partition));
    let mut partitions: Vec<_> = healthy.cycle().take(60).collect();
    partitions[30] = lost[0];
    let increment = |(number, partition)| {
        format!("INCR {}", key_in(partition, cluster.partitions(), &format!("k{number}-")))
    };
    let lines: Vec<_> = partitions.into_iter().enumerate().map(increment).collect();

    let mut replies = pipeline(&mut redis, &lines).await?;

    let failed = replies.remove(30);
    ensure!(failed.starts_with("-ERR not executed"), "{failed}");
    ensure!(replies == [":1"; 59], "{replies:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_dies_during_a_pipeline_leaves_no_other_key_locked() -> anyhow::Result<()>
{
    let Setup { cluster, mut redis, .. } = Setup::start(6).await?;
    let key_of = |number: u32| {
        let partition = PartitionId::new(number % cluster.partitions());
        key_in(partition, cluster.partitions(), &format!("k{number}-"))
    };

    // The highest partition decides the group. Its leader still accepts the commit.
    let doomed_key = key_of(cluster.partitions() - 1);
    let home = cluster.locate(0, doomed_key.as_bytes()).await?;
    let followers: Vec<_> = home.owners[1..].iter().map(|owner| &owner.name).collect();

    let mut healthy_keys = Vec::new();
    for key in (0..10 * cluster.partitions()).map(key_of) {
        let owners = cluster.locate(0, key.as_bytes()).await?.owners;
        let lost = owners.iter().filter(|owner| followers.contains(&&owner.name)).count();
        if lost < 2 && !followers.contains(&&owners[0].name) {
            healthy_keys.push(key);
        }
    }

    for name in followers {
        cluster.node(cluster.index_of(name.as_str())?).kill()?;
    }
    let sets: Vec<_> =
        healthy_keys.iter().chain([&doomed_key]).map(|key| format!("SET {key} v")).collect();
    pipeline(&mut redis, &sets).await?;

    for key in healthy_keys {
        wait_for("an unlocked key", READY_DEADLINE, async || {
            redis
                .expect(&format!("SET {key} again -> +OK"))
                .await
                .map_err(|error| error.to_string())
        })
        .await?;
    }
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn pipelines_and_large_hashes_keep_replicas_equal_through_an_upgrade()
    -> anyhow::Result<()> {
        Box::pin(super::check_upgrade(released_binary("kvnode", "268dc24")?)).await
    }
}

async fn check_upgrade(old: PathBuf) -> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: false, ..ClusterOptions::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;
    let older = cluster.node(2);
    older.terminate(READY_DEADLINE).await?;
    older.set_binary(&old);
    older.start()?;
    cluster.wait_status(2, "/livez", 200).await?;
    cluster.bootstrap().await?;
    cluster.wait_ready().await?;

    let Setup { cluster, mut redis, .. } = Setup::add_to(cluster).await?;
    write_and_compare(&cluster, &mut redis, 1).await?;

    // After a kill, the new version replays what the old version has logged.
    cluster.node(2).kill()?;
    cluster.node(2).set_binary(cluster.initial_binary());
    cluster.restart(2).await?;
    wait_check(&cluster, READY_DEADLINE).await?;
    kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;

    write_and_compare(&cluster, &mut redis, 2).await?;
    cluster.finish()
}

async fn write_and_compare(cluster: &Cluster, redis: &mut Redis, round: u32) -> anyhow::Result<()> {
    let padding = format!("HSET h# padding {}", "v".repeat(30_000));
    pipeline(redis, &numbered(&padding, 20)).await?;

    for pattern in ["INCR n#", "INCR {t}#", "HINCRBY h# count 1", "APPEND a# v", "STRLEN a#"] {
        let replies = pipeline(redis, &numbered(pattern, 20)).await?;
        ensure!(replies == vec![format!(":{round}"); 20], "{pattern}: {replies:?}");
    }
    for line in numbered("HINCRBY h# alone 1", 20) {
        redis.expect(&format!("{line} -> :{round}")).await?;
    }

    kvctl_ok(cluster, &["scrub"]).await.map(drop)
}
