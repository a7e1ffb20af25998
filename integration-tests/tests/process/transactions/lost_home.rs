//! A home loses its majority while a transaction is in flight.

use anyhow::{Context, bail, ensure};
use futures_util::StreamExt;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::list_append::wait_no_intents;
use integration_tests::plans::kvctl_through;
use integration_tests::wait::wait_for;
use integration_tests::wire::Request;
use kvapi::paths::kv_path;
use kvapi::scan::ScanPage;
use kvapi::{Client, Outcome, ProblemCode, WatchOptions, WatchStatus};
use serde_json::json;
use tokio::task::JoinSet;

use super::options;
use super::session::{PARTITIONS, Session, increments, key, numbers, txn};
use crate::batches::{batch, statuses};
use crate::histories::stderr;

/// A lock is older than this by the time that it raises the alarm.
const STUCK_MS: u64 = 5000;
/// Maximum attempts to send a commit before the home's leader notices its lost majority.
const ATTEMPTS_MAX: usize = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_home_without_a_majority_blocks_only_the_keys_in_flight_and_raises_an_alarm()
-> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { nodes: 5, zones: 5, is_secure: false, ..options() })
            .await?;
    let roles = Roles::choose(&cluster).await?;
    let mut session = Session::new(&cluster, roles.survivor);
    let keys = [key(roles.participant, "in-flight"), key(roles.home, "in-flight")];
    let before = strand_transaction(&cluster, &roles, &keys).await?;
    let mut readers = JoinSet::new();
    let locked_watch = watch(&cluster, roles.survivor, &keys[0], &mut readers)?;
    let healthy_watch = watch(&cluster, roles.survivor, &key(roles.healthy, "any"), &mut readers)?;

    check_blocked(&mut session, &keys[0]).await?;
    check_batches(&mut session, &keys[0], &key(roles.participant, "batched")).await?;
    check_others_continue(&mut session, &roles).await?;
    let named = format!("partition {}:", roles.home);
    let live: Vec<_> =
        cluster.running().into_iter().filter(|it| !roles.lost.contains(it)).collect();
    wait_for("the alarm", READY_DEADLINE, async || {
        let alarms = stuck_alarms(&cluster, &live).await?;
        if alarms.iter().any(|it| it.contains(&named)) {
            Ok(())
        } else {
            Err(format!("{alarms:?}"))
        }
    })
    .await?;
    check_staleness(&mut session, &keys[0], &key(roles.participant, "unlocked")).await?;
    check_scans(&cluster, &roles, (&keys[0], before)).await?;
    wait_behind(&locked_watch, &[roles.participant]).await?;
    wait_behind(&healthy_watch, &[]).await?;

    // No request meets the lock from here on, so its partition's leader must recover it.
    roles.lost.iter().try_for_each(|node| cluster.node(*node).resume())?;
    wait_no_intents(&cluster).await?;
    wait_for("the alarm to clear", READY_DEADLINE, async || {
        let alarms = stuck_alarms(&cluster, &cluster.running()).await?;
        if alarms.is_empty() { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await?;
    wait_behind(&locked_watch, &[]).await?;
    let after = numbers(&session.commit(&increments(&keys)).await?)?;
    ensure!(after == [before + 1; 2] || after == [before + 2; 2], "{after:?} after {before}");
    cluster.finish()
}

/// The partitions and nodes of the test.
struct Roles {
    home: u32,
    /// A lower partition that keeps its majority and its primary.
    participant: u32,
    /// Another such partition.
    healthy: u32,
    /// The home's followers.
    lost: Vec<usize>,
    /// The home's primary, which coordinates.
    survivor: usize,
}

impl Roles {
    async fn choose(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut owners: Vec<Vec<usize>> = Vec::new();
        for partition in 0..PARTITIONS {
            let located = cluster.locate(0, key(partition, "any").as_bytes()).await?;
            let nodes = located.owners.iter().map(|it| cluster.index_of(it.name.as_str()));
            owners.push(nodes.collect::<anyhow::Result<_>>()?);
        }
        let with_home = |home: u32| {
            let (survivor, lost) = owners[home as usize].split_first()?;
            let mut unaffected = (0..home).filter(|partition| {
                let owners = &owners[*partition as usize];
                !lost.contains(&owners[0]) && !lost.iter().all(|it| owners.contains(it))
            });
            let (participant, healthy) = (unaffected.next()?, unaffected.next()?);
            Some(Self { home, participant, healthy, lost: lost.to_vec(), survivor: *survivor })
        };
        (0..PARTITIONS).rev().find_map(with_home).context("no partition can be the home")
    }
}

/// Pauses the home's followers, and leaves an increment of the keys prepared but undecided. Returns
/// the value of the keys before that increment.
async fn strand_transaction(
    cluster: &Cluster,
    roles: &Roles,
    keys: &[String],
) -> anyhow::Result<u64> {
    let mut session = Session::new(cluster, roles.survivor);
    let request = txn(&increments(keys)).header("kv-timeout-ms", "1000");
    for _ in 0..ATTEMPTS_MAX {
        // This wakes the home. Its leader then accepts writes for an election timeout.
        let before = numbers(&session.commit(&increments(keys)).await?)?[0];
        roles.lost.iter().try_for_each(|node| cluster.node(*node).pause())?;
        let reply = session.send(&request).await?;
        match reply.problem().map(|it| it.outcome) {
            Some(Outcome::Unknown) => return Ok(before),
            Some(Outcome::NotApplied) if reply.status == 503 => {}
            _ => bail!("without a majority in the home: {reply}"),
        }
        roles.lost.iter().try_for_each(|node| cluster.node(*node).resume())?;
    }
    bail!("no commit has reached the home")
}

/// Checks that a read and a write of the locked key time out as not applied.
async fn check_blocked(session: &mut Session, locked: &str) -> anyhow::Result<()> {
    let path = kv_path(locked.as_bytes());
    // The condition makes the write harmless if its outcome is unknown.
    let write = Request::new("DELETE", &path).header("if-match", "\"999999\"");
    for request in [Request::get(&path), write] {
        let request = request.header("kv-timeout-ms", "500");
        let reply = wait_for("a response from the leader", READY_DEADLINE, async || {
            let reply = session.send(&request).await.map_err(|error| format!("{error:#}"))?;
            match reply.problem().map(|it| it.code) {
                Some(ProblemCode::NoLeader | ProblemCode::OutcomeUnknown) => Err(reply.to_string()),
                _ => Ok(reply),
            }
        })
        .await?;
        let is_blocked = reply.problem().is_some_and(|it| it.code == ProblemCode::Overloaded);
        ensure!(is_blocked, "{} of a locked key: {reply}", request.method);
    }
    Ok(())
}

/// Checks that a locked key fails no other operation of a batch in its partition.
async fn check_batches(session: &mut Session, locked: &str, other: &str) -> anyhow::Result<()> {
    for (operation, expected) in
        [(json!({"op": "delete", "if_match": 999_999}), 412), (json!({"op": "get"}), 404)]
    {
        let mut ops = [operation.clone(), operation];
        ops[0]["key"] = locked.into();
        ops[1]["key"] = other.into();

        let results = session.results(&batch(&ops).header("kv-timeout-ms", "2000")).await?;
        ensure!(
            matches!(statuses(&results)[..], [503 | 504, status] if status == expected),
            "{results:?}"
        );
    }
    Ok(())
}

/// Checks the other keys of the locked key's tag, and that new transactions with the lost home
/// leave no locks.
async fn check_others_continue(session: &mut Session, roles: &Roles) -> anyhow::Result<()> {
    let others = [key(roles.participant, "other"), key(roles.healthy, "other")];
    session.increment(&others[0]).await?;
    session.commit(&increments(&others)).await?;
    let counters = session.counters(&others).await?;
    ensure!(counters == [2, 1], "{counters:?}");

    // Until the coordinator has noticed the outage, a new transaction can get stuck too.
    let mut attempt = 0;
    let rejected = wait_for("a transaction to be rejected", READY_DEADLINE, async || {
        attempt += 1;
        let keys = [roles.participant, roles.home].map(|it| key(it, &format!("new/{attempt}")));
        let request = txn(&increments(&keys)).header("kv-timeout-ms", "500");
        let reply = session.send(&request).await.map_err(|error| format!("{error:#}"))?;
        if reply.status == 503 { Ok(keys) } else { Err(reply.to_string()) }
    })
    .await?;
    session.increment(&rejected[0]).await?;
    ensure!(session.get(&rejected[0]).await?.body == b"1", "a rejected transaction was applied");
    Ok(())
}

/// Checks that a scan returns the old value of a stuck key only on request.
async fn check_scans(
    cluster: &Cluster,
    roles: &Roles,
    (locked, before): (&str, u64),
) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, roles.survivor);
    let prefix = locked.replace('{', "%7B").replace('}', "%7D");
    let path = format!("/v1/kv?prefix={prefix}&skip_partitions={}", roles.home);
    let reply = session.send(&Request::get(&path).header("kv-timeout-ms", "500")).await?;
    ensure!(reply.status == 503, "a scan has passed a lock: {reply}");
    let reply = session.call(&Request::get(format!("{path}&ignore_stuck_locks=true"))).await?;
    let page: ScanPage = serde_json::from_slice(&reply.body).context(reply.to_string())?;
    let values: Vec<_> = page.items.into_iter().map(|item| item.value).collect();
    ensure!(values == [Some(before.to_string())], "{reply}");

    let arguments = ["scan", locked, "--partial", "--timeout", "2s"];
    let output = kvctl_through(&[cluster.node(roles.survivor)], &arguments).await?;
    let is_listed = String::from_utf8_lossy(&output.stdout).contains(locked);
    ensure!(is_listed && stderr(&output).contains("values may be old"), "{output:?}");
    Ok(())
}

/// Checks that a stale read of a locked key does not wait, and counts the lock's age.
async fn check_staleness(
    session: &mut Session,
    locked: &str,
    unlocked: &str,
) -> anyhow::Result<()> {
    wait_for("only the locked key to be stale", READY_DEADLINE, async || {
        let ages = async {
            session.increment(unlocked).await?;
            anyhow::Ok((
                staleness_ms(session, locked).await?,
                staleness_ms(session, unlocked).await?,
            ))
        };
        match ages.await {
            Ok((STUCK_MS.., ..STUCK_MS)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

async fn staleness_ms(session: &mut Session, key: &str) -> anyhow::Result<u64> {
    let request = Request::get(format!("{}?consistency=stale", kv_path(key.as_bytes())));
    let reply = session.send(&request).await?;
    let age = reply.header("kv-staleness-ms").filter(|_| reply.status == 200);
    Ok(age.with_context(|| format!("a stale read of {key}: {reply}"))?.parse()?)
}

/// Watches a key through a node, for as long as `readers` exists.
fn watch(
    cluster: &Cluster,
    node: usize,
    key: &str,
    readers: &mut JoinSet<()>,
) -> anyhow::Result<WatchStatus> {
    let client = Client::new(&[cluster.node(node).client_address().parse()?], Default::default());
    let options = WatchOptions { prefix: key.to_owned().into(), ..WatchOptions::default() };
    let mut watch = client.watch_with_status(options);
    let status = watch.status();
    readers.spawn(async move { while let Some(Ok(_)) = watch.next().await {} });
    Ok(status)
}

/// Waits until a connected watch reports exactly these partitions as behind.
async fn wait_behind(watch: &WatchStatus, expected: &[u32]) -> anyhow::Result<()> {
    wait_for(&format!("a watch to be behind on {expected:?}"), READY_DEADLINE, async || {
        let (age, behind) = (watch.age(), watch.behind());
        match watch.is_connected() && age.is_some() && behind == expected {
            true => Ok(()),
            false => Err(format!("behind on {behind:?}, with the age {age:?}")),
        }
    })
    .await
}

/// Returns the details of these nodes' `locks-stuck` alarms.
async fn stuck_alarms(cluster: &Cluster, nodes: &[usize]) -> Result<Vec<String>, String> {
    let mut details = Vec::new();
    for node in nodes {
        let alarms = cluster.info(*node).await.map_err(|error| format!("{error:#}"))?.alarms;
        details
            .extend(alarms.into_iter().filter(|it| it.code == "locks-stuck").map(|it| it.detail));
    }
    Ok(details)
}
