//! Transfers between accounts by `WATCH` and `MULTI`, by a script and by `transact`, audited by `MGET`,
//! while leaders are killed and a node joins.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::list_append::wait_no_intents;
use integration_tests::plans::{finish, kvctl_ok, serve};
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use kvapi::{Client, ClientError, Transaction};
use tokio::task::JoinSet;

use super::{Gateway, options};

const ACCOUNTS: u64 = 16;
const BALANCE: i64 = 1000;
/// The transfers that each method commits in each of the five phases, and the audits.
const PER_PHASE: u64 = 25;
/// Sets the balances instead of incrementing them, so that a stale read changes the total.
const SCRIPT: &str = "local from, to = redis.call('get', KEYS[1]), redis.call('get', ARGV[1])
    redis.call('set', KEYS[1], from - 1)
    redis.call('set', ARGV[1], to + 1)
    return 1";

#[derive(Clone, Copy, Debug)]
enum Method {
    Watch,
    Script,
    Transact,
    Audit,
}

const METHODS: [Method; 4] = [Method::Watch, Method::Script, Method::Transact, Method::Audit];

#[derive(Default)]
struct Shared {
    succeeded: [AtomicU64; METHODS.len()],
    is_over: AtomicBool,
}

fn account(number: u64) -> String {
    format!("account:{}", number % ACCOUNTS)
}

/// Returns `None` for a conflict, and for the errors that faults cause.
fn unless_failed(reply: String) -> anyhow::Result<Option<String>> {
    let failures = ["*-1", "-LOADING", "-ERR not executed", "-ERR outcome unknown"];
    if failures.iter().any(|it| reply.starts_with(it)) {
        return Ok(None);
    }
    ensure!(!reply.starts_with('-'), "{reply}");
    Ok(Some(reply))
}

async fn balances(redis: &mut Redis, keys: &[String]) -> anyhow::Result<Option<Vec<i64>>> {
    let words: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let Some(reply) = unless_failed(redis.call(&words).await?)? else { return Ok(None) };
    let balances = reply.trim_matches(['[', ']']).split(", ").map(str::parse);
    Ok(Some(balances.collect::<Result<_, _>>().context(reply.clone())?))
}

async fn audit(redis: &mut Redis) -> anyhow::Result<bool> {
    let keys: Vec<_> = (0..ACCOUNTS).map(account).collect();
    let Some(balances) = balances(redis, &keys).await? else { return Ok(false) };
    ensure!(balances.iter().sum::<i64>() == BALANCE * ACCOUNTS as i64, "{balances:?}");
    Ok(true)
}

async fn by_watch(redis: &mut Redis, keys: &[String; 2]) -> anyhow::Result<bool> {
    let [from, to] = keys;
    redis.pipeline(&["UNWATCH", &format!("WATCH {from} {to}")]).await?;
    let Some(before) = balances(redis, keys).await? else { return Ok(false) };
    let set = format!("MSET {from} {} {to} {}", before[0] - 1, before[1] + 1);
    Ok(unless_failed(redis.pipeline(&["MULTI", &set, "EXEC"]).await?.remove(2))?.is_some())
}

async fn by_transact(client: &Client, keys: &[String; 2]) -> anyhow::Result<bool> {
    let transfer = |txn: Transaction| async move {
        for (key, change) in keys.iter().zip([-1, 1]) {
            let value = txn.get(key).await?.context("an account is missing")?;
            txn.put(key, (str::from_utf8(&value)?.parse::<i64>()? + change).to_string());
        }
        anyhow::Ok(())
    };
    match client.transact(transfer).await {
        Ok(()) => Ok(true),
        Err(error) if error.is::<ClientError>() => Ok(false),
        Err(error) => Err(error),
    }
}

async fn work(
    method: Method,
    mut redis: Redis,
    client: Client,
    shared: &Shared,
) -> anyhow::Result<()> {
    while !shared.is_over.load(Ordering::Relaxed) {
        let from = rand::random_range(0..ACCOUNTS);
        let keys = [from, from + rand::random_range(1..ACCOUNTS)].map(account);
        let has_succeeded = match method {
            Method::Watch => by_watch(&mut redis, &keys).await?,
            Method::Script => {
                unless_failed(redis.call(&["EVAL", SCRIPT, "1", &keys[0], &keys[1]]).await?)?
                    .is_some()
            }
            Method::Transact => by_transact(&client, &keys).await?,
            Method::Audit => audit(&mut redis).await?,
        };
        shared.succeeded[method as usize].fetch_add(has_succeeded.into(), Ordering::Relaxed);
    }
    Ok(())
}

async fn make_progress(shared: &Shared) -> anyhow::Result<()> {
    let counts = || shared.succeeded.each_ref().map(|it| it.load(Ordering::Relaxed));
    let before = counts();
    wait_for("every method to succeed", READY_DEADLINE, async || {
        let has_progressed = counts().iter().zip(before).all(|(now, it)| *now >= it + PER_PHASE);
        if has_progressed { Ok(()) } else { Err(format!("{:?} after {before:?}", counts())) }
    })
    .await
}

async fn kill_leader(cluster: &Cluster, shared: &Shared) -> anyhow::Result<()> {
    let leader = cluster.leader_of(0, account(0).as_bytes()).await?;
    cluster.node(leader).kill()?;
    make_progress(shared).await?;
    cluster.restart(leader).await?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_total_is_right_while_leaders_are_killed_and_a_node_joins() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    cluster.add_spare_with("z2", &["--weight", "20"]).await?;
    let mut redis = gateway.connect().await?;
    let pairs: Vec<_> = (0..ACCOUNTS).map(|it| format!("{} {BALANCE}", account(it))).collect();
    redis.expect(&format!("MSET {} -> +OK", pairs.join(" "))).await?;
    let client = cluster.routing_client(Duration::from_secs(10)).await?;
    let (shared, mut workers) = (Arc::new(Shared::default()), JoinSet::new());
    for method in [&METHODS[..], &METHODS[..3]].concat() {
        let (redis, client, shared) =
            (gateway.connect().await?, client.clone(), Arc::clone(&shared));
        workers.spawn(async move {
            work(method, redis, client, &shared).await.with_context(|| format!("{method:?}"))
        });
    }
    let faults = async {
        make_progress(&shared).await?;
        kill_leader(&cluster, &shared).await?;
        kvctl_ok(&cluster, &["join", "n5"]).await?;
        tokio::try_join!(serve(&cluster, 0), make_progress(&shared))?;
        kill_leader(&cluster, &shared).await?;
        finish(&cluster, 0).await?;
        make_progress(&shared).await
    };
    tokio::select! {
        result = faults => result?,
        Some(result) = workers.join_next() => bail!("a client has stopped: {:?}", result?),
    }
    shared.is_over.store(true, Ordering::Relaxed);
    workers.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
    println!("{METHODS:?}: {:?}", shared.succeeded);
    ensure!(audit(&mut redis).await?, "the last audit has failed");
    wait_no_intents(&cluster).await?;
    cluster.finish()
}
