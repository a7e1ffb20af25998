//! Locks do not outlast their transactions, and waiting for them ends.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::list_append::wait_no_intents;
use integration_tests::metrics::total;
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Connection, Request};
use kvapi::upkeep::{READ_ONLY_PATH, ReadOnlyAnswer};
use kvapi::{ProblemCode, VALUE_BYTES_MAX_DEFAULT};
use serde_json::json;

use super::session::{PARTITIONS, Session, Writer, get, increments, key, numbers, put, txn};

/// The partitions of a writer's keys: two participants and the home.
const SPREAD: [u32; 3] = [1, 6, 11];
/// Number of plain writes to each hot key.
const PLAIN_WRITES: u64 = 10;

fn keys(name: &str) -> Vec<String> {
    SPREAD.iter().map(|partition| key(*partition, name)).collect()
}

/// Returns writers that share no keys, so that all of them hold locks most of the time.
fn independent_writers(name: &str) -> Vec<Writer> {
    (0..6).map(|number| Writer::new(keys(&format!("{name}/{number}")))).collect()
}

/// Runs writers, on all nodes in turn, until `scenario` has ended.
async fn beside_writers(
    cluster: &Cluster,
    writers: &[Writer],
    scenario: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let is_over = Cell::new(false);
    let sessions = cluster.running().into_iter().cycle().map(|node| Session::new(cluster, node));
    let running = writers.iter().zip(sessions).map(|(it, session)| it.run(session, &is_over));
    let scenario = async {
        Box::pin(scenario).await?;
        is_over.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all(running), scenario).map(drop)
}

/// Increments the keys, which fails if any stays locked, and checks that they are equal.
async fn check_usable(session: &mut Session, keys: &[String]) -> anyhow::Result<u64> {
    let counters = numbers(&session.commit(&increments(keys)).await?)?;
    ensure!(counters.iter().all(|it| *it == counters[0]), "{keys:?} are {counters:?}");
    Ok(counters[0])
}

/// Runs transactions that name the same keys in every order, and plain writes to those keys. In the
/// last two transactions, one's home is the other's participant.
pub async fn check_hot_keys(cluster: &Cluster) -> anyhow::Result<()> {
    let hot = keys("hot");
    let orders: [&[usize]; 8] =
        [&[0, 1, 2], &[0, 2, 1], &[1, 0, 2], &[1, 2, 0], &[2, 0, 1], &[2, 1, 0], &[1, 0], &[2, 1]];
    let writers =
        orders.map(|order| Writer::new(order.iter().map(|it| hot[*it].clone()).collect()));
    let mut session = Session::new(cluster, 0);
    beside_writers(cluster, &writers, async {
        for _ in 0..PLAIN_WRITES {
            for key in &hot {
                session.increment(key).await?;
            }
        }
        Writer::wait_commits(&writers, 3).await
    })
    .await?;
    let commits = |key: &String| -> u64 {
        writers.iter().filter(|it| it.keys.contains(key)).map(|it| it.commits.get()).sum()
    };
    let expected: Vec<u64> = hot.iter().map(|key| commits(key) + PLAIN_WRITES).collect();
    let counters = session.counters(&hot).await?;
    ensure!(counters == expected, "{counters:?}, not {expected:?}");
    Ok(())
}

/// Runs many readers beside writers of the same keys in all partitions. No reader may need locks.
pub async fn check_readers(cluster: &Cluster) -> anyhow::Result<()> {
    let hot: Vec<_> = (0..PARTITIONS).map(|partition| key(partition, "popular")).collect();
    let writers = [(); 6].map(|()| Writer::new(hot.clone()));
    let read = async |node| {
        let mut session = Session::new(cluster, node);
        for _ in 0..10 {
            let counters = session.counters(&hot).await?;
            ensure!(counters.iter().all(|it| *it == counters[0]), "a reader saw {counters:?}");
        }
        Ok(())
    };
    beside_writers(cluster, &writers, async {
        try_join_all(cluster.running().into_iter().cycle().take(12).map(read)).await?;
        Writer::wait_commits(&writers, 1).await
    })
    .await?;
    let locking =
        total(cluster, "ringkv_transaction_contended_reads_total{method=\"lock\"}").await?;
    ensure!(locking == 0.0, "{locking} readers took locks");
    Ok(())
}

/// Closes connections at different steps of their transactions.
pub async fn check_disconnects(cluster: &Cluster) -> anyhow::Result<()> {
    let (keys, address) = (keys("disconnects"), cluster.node(0).client_address());
    let request = txn(&increments(&keys)).bytes(&address);
    let mut session = Session::new(cluster, 1);
    for milliseconds in 0..12 {
        let mut connection = Connection::open(&address).await?;
        connection.send(&request).await?;
        hold(Duration::from_millis(milliseconds)).await;
        drop(connection);
        check_usable(&mut session, &keys).await?;
    }
    Ok(())
}

/// Keeps two connections open: one never finishes its request, and one reads no response.
pub async fn check_stalled_clients(cluster: &Cluster) -> anyhow::Result<()> {
    let (keys, address) = (keys("stalled"), cluster.node(0).client_address());
    let (mut session, large) = (Session::new(cluster, 1), key(SPREAD[0], "stalled/large"));
    session.commit(&[put(&large, &"v".repeat(VALUE_BYTES_MAX_DEFAULT))]).await?;
    // The response does not fit in the sockets' buffers.
    let request = txn(&[increments(&keys), vec![get(&large); 8]].concat()).bytes(&address);
    let mut unfinished = Connection::open(&address).await?;
    unfinished.send(&request[..request.len() - 1]).await?;
    ensure!(check_usable(&mut session, &keys).await? == 1, "an unfinished request was applied");

    let mut unread = Connection::open(&address).await?;
    unread.send(&request).await?;
    let mut own = 1;
    wait_for("the unread transaction to take effect", READY_DEADLINE, async || {
        own += 1;
        match check_usable(&mut session, &keys).await {
            Ok(count) if count == own => Err("only the other client's writes".to_owned()),
            count => Ok(count),
        }
    })
    .await??;
    ensure!(check_usable(&mut session, &keys).await? == own + 2, "a write was lost or repeated");
    drop((unfinished, unread));
    Ok(())
}

/// Switches read-only mode on while transactions are in flight. None may be half applied, or be
/// applied after the versions that the switch has reported.
pub async fn check_read_only_mode(cluster: &Cluster) -> anyhow::Result<()> {
    let writers = independent_writers("read-only");
    let mut session = Session::new(cluster, 0);
    let switch = |on: bool| Request::post_json(READ_ONLY_PATH, &json!({"on": on}));
    beside_writers(cluster, &writers, async {
        for _ in 0..3 {
            Writer::wait_commits(&writers, 2).await?;
            let reply = session.call(&switch(true)).await?;
            ensure!(reply.status == 200, "{reply}");
            let versions = serde_json::from_slice::<ReadOnlyAnswer>(&reply.body)?.versions;
            for writer in &writers {
                check_frozen(&mut session, &writer.keys, &versions).await?;
            }
            let reply = session.call(&switch(false)).await?;
            ensure!(reply.status == 200, "{reply}");
        }
        anyhow::Ok(())
    })
    .await?;
    for writer in &writers {
        let counters = session.counters(&writer.keys).await?;
        ensure!(counters == [writer.commits.get(); 3], "{counters:?} after {:?}", writer.commits);
    }
    Ok(())
}

/// Checks that the keys reject writes, are equal, and are not newer than their partitions'
/// `versions`.
async fn check_frozen(
    session: &mut Session,
    keys: &[String],
    versions: &[u64],
) -> anyhow::Result<()> {
    let write = txn(&increments(keys));
    let reply = wait_for("a rejection", READY_DEADLINE, async || {
        let reply = session.send(&write).await.map_err(|error| format!("{error:#}"))?;
        let is_busy = reply.problem().is_some_and(|it| it.code != ProblemCode::ReadOnly);
        if is_busy { Err(reply.to_string()) } else { Ok(reply) }
    })
    .await?;
    ensure!(reply.status == 503, "a write in read-only mode: {reply}");
    let counters = session.counters(keys).await?;
    ensure!(counters.iter().all(|it| *it == counters[0]), "{keys:?} are {counters:?}");
    for (key, partition) in keys.iter().zip(SPREAD) {
        let version = session.get(key).await?.version().context("the key is absent")?;
        let last = versions[partition as usize];
        ensure!(version <= last, "{key} has version {version}, after read-only mode at {last}");
    }
    Ok(())
}

/// Kills the node that coordinates all writers, and leaves it down.
pub async fn check_killed_coordinator(cluster: &Cluster) -> anyhow::Result<()> {
    let (writers, never) = (independent_writers("killed"), Cell::new(false));
    let running = try_join_all(writers.iter().map(|it| it.run(Session::new(cluster, 0), &never)));
    let kill = async {
        Writer::wait_commits(&writers, 3).await?;
        cluster.node(0).kill()
    };
    tokio::select! {
        failed = running => failed.map(drop)?,
        killed = kill => killed?,
    }
    let mut session = Session::new(cluster, 1);
    for writer in &writers {
        // The transaction that was in flight may have been committed.
        let count = check_usable(&mut session, &writer.keys).await? - 1;
        let acknowledged = writer.commits.get();
        let is_possible = (acknowledged..=acknowledged + 1).contains(&count);
        ensure!(is_possible, "{count} after {acknowledged} acknowledged transactions");
    }
    wait_no_intents(cluster).await
}
