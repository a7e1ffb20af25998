//! Writes that are stuck in a partition without a majority must not block the other partitions.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::measure::key_in;
use integration_tests::outage::bulk::{REQUEST_TIMEOUT, describe};
use integration_tests::wait::wait_for;
use integration_tests::wire::{Connection, Exchange, Reply, Request, Wire};
use kvapi::Outcome;
use placement::PartitionId;
use tokio::time::timeout;

const PARTITIONS: u32 = 32;
const WRITES_IN_FLIGHT: usize = 12;
const LARGE_BYTES: usize = 1 << 20;
/// The sizes that the healthy partitions must accept. A small write comes last too, because
/// rejected large writes can shrink the write budget.
const SIZES: [usize; 4] = [1, 100 << 10, LARGE_BYTES, 1];
/// Time for the nodes to respond to the writes in flight.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(30);

struct Partition {
    id: PartitionId,
    /// Indexes of the partition's nodes. The first is the leader.
    owners: Vec<usize>,
}

impl Partition {
    fn path(&self, stem: &str) -> String {
        format!("/v1/kv/{}", key_in(self.id, PARTITIONS, stem))
    }

    fn leader(&self) -> usize {
        self.owners[0]
    }

    fn followers(&self) -> &[usize] {
        &self.owners[1..]
    }

    fn survives(&self, dead: &[usize]) -> bool {
        !dead.iter().all(|node| self.owners.contains(node))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_with_a_majority_accept_writes_after_two_nodes_die_with_writes_in_flight()
-> anyhow::Result<()> {
    let arguments = vec!["--memory-bytes".to_owned(), "512MiB".to_owned()];
    let options = ClusterOptions {
        nodes: 5,
        zones: 5,
        partitions: PARTITIONS,
        arguments,
        ..ClusterOptions::default()
    };
    let cluster = Box::pin(Cluster::start(options)).await?;
    let partitions = Box::pin(wait_for_primaries(&cluster)).await?;
    let bystanders = |lost: &Partition| {
        let same_leader = partitions.iter().filter(|it| it.leader() == lost.leader());
        same_leader.filter(|it| it.survives(lost.followers())).count()
    };
    let lost = partitions.iter().max_by_key(|it| bystanders(it)).context("no partitions")?;
    ensure!(bystanders(lost) > 0, "the leader has no other partition that could suffer");

    let writes = Box::pin(kill_followers_during_writes(&cluster, lost)).await?;
    let survivors = cluster.running();
    for (round, bytes) in SIZES.into_iter().enumerate() {
        for partition in partitions.iter().filter(|it| it.survives(lost.followers())) {
            let node = survivors[(partition.id.as_usize() + round) % survivors.len()];
            let request = Request::put(partition.path("healthy"), vec![1_u8; bytes]);
            send_until(&cluster, node, &request, &[204]).await?;
        }
    }

    // With only one follower back, the old leader has the longest log and commits all that it had
    // proposed.
    cluster.node(lost.followers()[0]).start()?;
    for (path, outcome) in &writes {
        let read = send_until(&cluster, lost.leader(), &Request::get(path), &[200, 404]).await?;
        match outcome {
            Outcome::Applied => ensure!(read.status == 200, "{path} was acknowledged and is lost"),
            Outcome::NotApplied => ensure!(read.status == 404, "{path} was rejected and applied"),
            Outcome::Unknown => {}
        }
    }
    cluster.finish()
}

/// Waits until every partition is led by its primary, so that leaderships no longer move.
async fn wait_for_primaries(cluster: &Cluster) -> anyhow::Result<Vec<Partition>> {
    let mut partitions = Vec::new();
    for id in (0..PARTITIONS).map(PartitionId::new) {
        let key = key_in(id, PARTITIONS, "healthy");
        let located = cluster.locate(0, key.as_bytes()).await?;
        let owners = located.owners.iter().map(|owner| cluster.index_of(owner.name.as_str()));
        let partition = Partition { id, owners: owners.collect::<anyhow::Result<_>>()? };
        let primary = partition.leader();
        wait_for(&format!("the primary of {key} to lead"), READY_DEADLINE, async || {
            let leader = cluster.leader_of(primary, key.as_bytes()).await;
            let leader = leader.map_err(|error| format!("{error:#}"))?;
            if leader == primary { Ok(()) } else { Err(cluster.node(leader).name.clone()) }
        })
        .await?;
        partitions.push(partition);
    }
    Ok(partitions)
}

/// Kills both followers of a partition while its leader takes large writes. Returns the path and
/// the reported outcome of each write.
async fn kill_followers_during_writes(
    cluster: &Cluster,
    partition: &Partition,
) -> anyhow::Result<Vec<(String, Outcome)>> {
    let address = cluster.node(partition.leader()).client_address();
    let paths: Vec<String> =
        (0..WRITES_IN_FLIGHT).map(|number| partition.path(&format!("stuck{number}"))).collect();
    // The last byte of each request is held back, so that all writes arrive before the leader steps
    // down.
    let mut connections = Vec::new();
    for path in &paths {
        let bytes = Request::put(path, vec![1_u8; LARGE_BYTES]).bytes(&address);
        let mut connection = Box::pin(Connection::open(&address)).await?;
        timeout(RESPONSE_DEADLINE, connection.send(&bytes[..bytes.len() - 1])).await??;
        connections.push(connection);
    }
    // This wakes the partition and renews the lease.
    send_until(cluster, partition.leader(), &Request::put(partition.path("wake"), "x"), &[204])
        .await?;
    for node in partition.followers() {
        cluster.node(*node).pause()?;
    }
    for connection in &mut connections {
        connection.send(&[1]).await?;
    }
    for node in partition.followers() {
        cluster.node(*node).kill()?;
    }

    let replies = try_join_all(connections.iter_mut().map(|it| it.receive(false)));
    let replies =
        timeout(RESPONSE_DEADLINE, replies).await.context("a write got no response")??;
    let outcomes = replies.iter().map(outcome_of).collect::<anyhow::Result<Vec<_>>>()?;
    println!("the writes in flight: {outcomes:?}");
    ensure!(outcomes.contains(&Outcome::Unknown), "no write was in flight: {}", replies[0]);
    Ok(paths.into_iter().zip(outcomes).collect())
}

/// A write may be rejected before it is proposed, and may have been acknowledged before the
/// followers stopped.
fn outcome_of(reply: &Reply) -> anyhow::Result<Outcome> {
    match (reply.status, reply.problem().map(|problem| problem.outcome)) {
        (204, None) => Ok(Outcome::Applied),
        (503, Some(Outcome::NotApplied)) => Ok(Outcome::NotApplied),
        (504, Some(Outcome::Unknown)) => Ok(Outcome::Unknown),
        _ => anyhow::bail!("a write in flight got {reply}"),
    }
}

/// Retries a request until it returns one of these statuses.
async fn send_until(
    cluster: &Cluster,
    node: usize,
    request: &Request,
    statuses: &[u16],
) -> anyhow::Result<Reply> {
    let node = cluster.node(node);
    let Request { method, path, body, .. } = request;
    let what = format!("{method} {path} with {} bytes through {}", body.len(), node.name);
    let mut wire = Wire::new(node.client_address());
    wait_for(&what, READY_DEADLINE, async || match wire.exchange(request, REQUEST_TIMEOUT).await {
        Exchange::Responded(reply) if statuses.contains(&reply.status) => Ok(reply),
        failed => Err(describe(&failed)),
    })
    .await
}
