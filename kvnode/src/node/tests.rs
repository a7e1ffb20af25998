//! Tests of complete nodes in one process, with loopback sockets and real directories.

mod plans;
mod reads;
mod scripts;
mod transfers;

use std::assert_matches;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::decisions::bootstrap::BootstrapStart;
use kvcore::decisions::bootstrap::{BootstrapOptions, InitError};
use kvcore::group::GroupSummary;
use kvcore::partition::{Action, Lifetime, Write, WriteOutcome};
use kvcore::routing::writes::WriteRequest;
use kvcore::{Faults, GroupId, Level, LogIndex, Settings};
use placement::{NodeName, PartitionBits, ReplicationFactor, TokenPolicy, Weight, Zone};
use storage::StorageSettings;
use tempfile::TempDir;

use super::{Node, NodeConfig};
use crate::control::registration::RegistrationState;
use crate::router::{Consistency, RequestOptions};
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::clock;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls until `check` succeeds. On timeout, panics with the last error.
async fn wait_for<T, E: std::fmt::Debug>(
    what: &str,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match check().await {
            Ok(value) => return value,
            Err(last) if Instant::now() >= deadline => panic!("{what}: {last:?}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

fn config(name: &str, dir: &Path) -> NodeConfig {
    NodeConfig {
        name: NodeName::parse(name).unwrap(),
        zone: Zone::parse(&format!("zone-of-{name}")).unwrap(),
        weight: Weight::new(1).unwrap(),
        data_dir: storage::DataDirectory::open(&dir.join(name)).unwrap(),
        peer_listen: "127.0.0.1:0".parse().unwrap(),
        peer_advertised: None,
        client_advertised: format!("{name}.example:7400"),
        seeds: Vec::new(),
        value_bytes_max: 1 << 20,
        shared_settings: Default::default(),
        memory_bytes: 1 << 30,
        disk_reserve_bytes: 0,
        rejoin: false,
        stall_timeout: None,
        storage: StorageSettings {
            block_cache_bytes: 8 << 20,
            memtable_bytes: 8 << 20,
            ..StorageSettings::default()
        },
        settings: Settings::default(),
        // Give the nodes of a cluster different shard counts.
        shards: (1 + name.bytes().last().unwrap() % 3).try_into().unwrap(),
        credentials: None,
        faults: Faults::NONE,
        #[cfg(feature = "faults")]
        hold_file: None,
    }
}

fn options() -> BootstrapOptions {
    BootstrapOptions {
        partition_bits: PartitionBits::new(4).unwrap(),
        replication_factor: ReplicationFactor::new(3).unwrap(),
        vnodes_per_node: 16,
        policy: TokenPolicy::Balanced,
        election_timeout_ms: None,
        is_filling: false,
    }
}

fn address(node: &Node) -> String {
    node.peer_address().to_string()
}

async fn ready(nodes: &[&Node]) {
    for node in nodes {
        let name = node.info().registration.name;
        wait_for(&format!("{name} ready"), async || node.router().ready()).await;
    }
}

/// A bootstrapped cluster of three nodes.
struct Cluster {
    dir: TempDir,
    nodes: Vec<Node>,
}

async fn cluster_of_three(settings: &Settings) -> Cluster {
    cluster_with(settings, Faults::NONE).await
}

async fn cluster_with(settings: &Settings, faults: Faults) -> Cluster {
    let dir = TempDir::new().unwrap();
    let mut nodes = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let config = NodeConfig { settings: settings.clone(), faults, ..config(name, dir.path()) };
        nodes.push(Node::start(config).await.unwrap());
    }
    let initial_nodes = nodes.iter().map(address).collect();
    let bootstrapped = nodes[0].init(initial_nodes, options()).await.unwrap();
    assert_eq!(bootstrapped.start, BootstrapStart::Fresh);
    assert_eq!(bootstrapped.zones.len(), 3);
    ready(&nodes.iter().collect::<Vec<_>>()).await;
    Cluster { dir, nodes }
}

/// Stops nodes at the end of a test: threads that still use their stores must not outlive the
/// process's last test.
async fn stop_all(nodes: impl IntoIterator<Item = Node>) {
    futures_util::future::join_all(nodes.into_iter().map(Node::stop)).await;
}

fn within(timeout: Duration) -> RequestOptions {
    RequestOptions { direct: false, deadline: Instant::now() + timeout }
}

fn put(key: &str, value: &[u8]) -> WriteRequest {
    let value = Bytes::copy_from_slice(value);
    let action = Action::Put { value, content_type: None, lifetime: Lifetime::Unlimited };
    WriteRequest::one(Write::unconditional(Bytes::copy_from_slice(key.as_bytes()), action))
}

async fn write(node: &Node, key: &str, value: &[u8]) -> WriteOutcome {
    node.router().write(put(key, value), within(TIMEOUT)).await.unwrap().value
}

async fn read(node: &Node, key: &str) -> Option<Bytes> {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let served = node.router().read(key, Consistency::Linearizable, within(TIMEOUT)).await;
    served.unwrap().value.map(|record| record.value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_of_three_nodes_serves_what_the_others_wrote() {
    let cluster = cluster_of_three(&Settings::default()).await;
    for (number, node) in cluster.nodes.iter().enumerate() {
        for key in 0..20 {
            let value = format!("{number}-{key}");
            write(node, &format!("key-{number}-{key}"), value.as_bytes()).await;
        }
    }
    for node in &cluster.nodes {
        for number in 0..3 {
            for key in 0..20 {
                let value = format!("{number}-{key}");
                let found = read(node, &format!("key-{number}-{key}")).await;
                assert_eq!(found.as_deref(), Some(value.as_bytes()));
            }
        }
        assert_eq!(read(node, "never-written").await, None);
    }
    stop_all(cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_restarted_node_catches_up() {
    let mut cluster = cluster_of_three(&Settings::default()).await;
    write(&cluster.nodes[0], "before", b"1").await;
    let stopped = cluster.nodes.pop().unwrap();
    let listen = stopped.peer_address();
    stopped.stop().await;

    for key in 0..50 {
        write(&cluster.nodes[key % 2], &format!("missed-{key}"), b"2").await;
    }
    let config = NodeConfig { peer_listen: listen, ..config("n3", cluster.dir.path()) };
    let restarted = Node::start(config).await.unwrap();
    ready(&[&restarted]).await;
    for key in 0..50 {
        assert_eq!(read(&restarted, &format!("missed-{key}")).await.as_deref(), Some(&b"2"[..]));
    }
    // The local replicas catch up, so that the node can serve stale reads without forwarding.
    wait_for("stale reads find everything", async || {
        for key in 0..50 {
            let name = Bytes::from(format!("missed-{key}"));
            let options = RequestOptions { direct: true, ..within(TIMEOUT) };
            let served = restarted.router().read(name, Consistency::Stale, options).await;
            if !served.is_ok_and(|it| it.value.is_some() && it.staleness_ms.is_some()) {
                return Err(key);
            }
        }
        Ok(())
    })
    .await;
    stop_all(cluster.nodes.into_iter().chain([restarted])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_restarted_node_without_a_leader_rejects_stale_reads() {
    let mut cluster = cluster_of_three(&Settings::default()).await;
    write(&cluster.nodes[0], "k", b"1").await;
    for node in cluster.nodes.drain(..) {
        node.stop().await;
    }
    let alone = Node::start(config("n3", cluster.dir.path())).await.unwrap();
    let stale = alone.router().read(
        Bytes::from_static(b"k"),
        Consistency::Stale,
        within(Duration::from_millis(500)),
    );
    let rejected = stale.await.unwrap_err();
    assert_matches!(rejected, RequestError::NoLeader { .. });
    alone.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_stopping_node_leaves_no_group_without_a_leader_for_long() {
    let mut cluster = cluster_of_three(&Settings::default()).await;
    for key in 0..40 {
        write(&cluster.nodes[0], &format!("k{key}"), b"1").await;
    }
    let leaving = cluster.nodes.remove(0);
    wait_for("it leads some groups", async || match leaving.groups().load().leader_count() {
        0 => Err(0),
        _ => Ok(()),
    })
    .await;
    let stopping = tokio::spawn(async move {
        let began = Instant::now();
        leaving.stop().await;
        began.elapsed()
    });
    let mut slowest = Duration::ZERO;
    for key in 0..200 {
        let began = Instant::now();
        write(&cluster.nodes[key % 2], &format!("k{}", key % 40), b"2").await;
        slowest = slowest.max(began.elapsed());
    }
    // The node stops before the timeout only if all its leaderships were transferred.
    let took = stopping.await.unwrap();
    assert!(took < super::stop::HAND_OVER_TIMEOUT, "stopping took {took:?}");
    assert!(slowest < super::stop::HAND_OVER_TIMEOUT, "a write took {slowest:?}");
    stop_all(cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn before_the_bootstrap_every_request_is_rejected() {
    let dir = TempDir::new().unwrap();
    let node = Node::start(config("n1", dir.path())).await.unwrap();
    let written = node.router().write(put("k", b"v"), within(TIMEOUT)).await;
    assert_eq!(written.unwrap_err(), RequestError::NotInitialised);
    assert_eq!(node.router().ready().unwrap_err(), ["the cluster is not initialised"]);
    assert_eq!(node.info().registration_state, RegistrationState::Waiting);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_bootstrap_is_resumed_and_never_runs_twice() {
    let dir = TempDir::new().unwrap();
    let first = Node::start(config("n1", dir.path())).await.unwrap();
    let second = Node::start(config("n2", dir.path())).await.unwrap();
    let outsider = Node::start(config("n3", dir.path())).await.unwrap();
    let initial_nodes = vec![address(&first), address(&second)];

    // Nothing changes while an initial node does not respond.
    let absent = vec![address(&first), "127.0.0.1:1".to_owned()];
    let rejected = first.init(absent, options()).await.unwrap_err();
    assert!(matches!(rejected, InitError::Unreachable { .. }), "{rejected}");
    assert_eq!(first.info().cluster, None);
    let doubled = vec![address(&first), address(&first)];
    let rejected = first.init(doubled, options()).await.unwrap_err();
    assert!(matches!(rejected, InitError::SameNode { .. }), "{rejected}");

    let bootstrapped = first.init(initial_nodes.clone(), options()).await.unwrap();
    let again = second.init(initial_nodes, options()).await.unwrap();
    assert_eq!(again.start, BootstrapStart::Complete);
    assert_eq!(again.cluster, bootstrapped.cluster);

    let with_outsider = vec![address(&first), address(&outsider)];
    let rejected = first.init(with_outsider.clone(), options()).await.unwrap_err();
    assert!(matches!(rejected, InitError::UnknownAddress { .. }), "{rejected}");
    let rejected = outsider.init(with_outsider, options()).await.unwrap_err();
    assert!(matches!(rejected, InitError::NotAnInitialNode { .. }), "{rejected}");
    assert_eq!(outsider.info().cluster, None);
    stop_all([first, second, outsider]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_with_seeds_registers_as_a_spare_and_serves_by_forwarding() {
    let cluster = cluster_of_three(&Settings::default()).await;
    write(&cluster.nodes[0], "k", b"v").await;
    let seeds = vec!["127.0.0.1:1".to_owned(), address(&cluster.nodes[1])];
    let spare_config = NodeConfig { seeds: seeds.clone(), ..config("n4", cluster.dir.path()) };
    let spare = Node::start(spare_config).await.unwrap();
    wait_for("the spare is registered", async || match spare.info().registration_state {
        RegistrationState::Registered { .. } => Ok(()),
        other => Err(other),
    })
    .await;
    assert_eq!(read(&spare, "k").await.as_deref(), Some(&b"v"[..]));
    write(&spare, "from-the-spare", b"w").await;
    wait_for("all nodes know the spare", async || {
        let known = |node: &Node| node.view().load().is_some_and(|v| v.node(spare.id()).is_some());
        if cluster.nodes.iter().all(known) { Ok(()) } else { Err("not all do") }
    })
    .await;

    // A bootstrap that lists the spare changes nothing, and does not require it to be added.
    let all = cluster.nodes.iter().chain([&spare]).map(address).collect();
    assert_eq!(spare.init(all, options()).await.unwrap().start, BootstrapStart::Complete);
    let alone = spare.init(vec![address(&spare)], options()).await.unwrap_err();
    assert!(matches!(alone, InitError::AllJoined { .. }), "{alone}");

    // A second node with the same name is rejected, and reports that.
    let mut duplicate_config = NodeConfig { seeds, ..config("n4", cluster.dir.path()) };
    duplicate_config.data_dir = config("twin", cluster.dir.path()).data_dir;
    let duplicate = Node::start(duplicate_config).await.unwrap();
    wait_for("the duplicate is rejected", async || match duplicate.info().registration_state {
        RegistrationState::Rejected(rejection) => Ok(rejection),
        other => Err(other),
    })
    .await;
    stop_all(cluster.nodes.into_iter().chain([spare, duplicate])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_direct_request_names_the_leader_instead_of_forwarding() {
    let cluster = cluster_of_three(&Settings::default()).await;
    write(&cluster.nodes[0], "k", b"v").await;
    let direct = RequestOptions { direct: true, deadline: Instant::now() + TIMEOUT };
    let mut served = 0;
    for node in &cluster.nodes {
        match node.router().write(put("k", b"w"), direct).await {
            Ok(_) => served += 1,
            Err(RequestError::NotLeader { leader: Some(leader), owners, .. }) => {
                assert!(owners.contains(&leader));
            }
            Err(other) => panic!("{other:?}"),
        }
    }
    assert_eq!(served, 1);
    stop_all(cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_wiped_node_at_a_known_address_is_rejected_and_named() {
    let mut cluster = cluster_of_three(&Settings::default()).await;
    let lost = cluster.nodes.pop().unwrap();
    let (lost_id, listen) = (lost.id(), lost.peer_address());
    lost.stop().await;
    let mut wiped_config = config("n3", cluster.dir.path());
    wiped_config.data_dir = config("wiped", cluster.dir.path()).data_dir;
    wiped_config.peer_listen = listen;
    wiped_config.seeds = vec![address(&cluster.nodes[0])];
    let wiped = Node::start(wiped_config).await.unwrap();
    assert_ne!(wiped.id(), lost_id);
    wait_for("the others see that it is another node", async || {
        let reason = cluster.nodes[0].info().unreachable.get(&lost_id).cloned();
        match reason {
            Some(reason) if reason.starts_with("a different node") => Ok(()),
            other => Err(other),
        }
    })
    .await;
    wait_for("its name is taken", async || match wiped.info().registration_state {
        RegistrationState::Rejected(_) => Ok(()),
        other => Err(other),
    })
    .await;
    write(&cluster.nodes[0], "still", b"works").await;
    stop_all(cluster.nodes.into_iter().chain([wiped])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_behind_the_truncated_log_catches_up_by_snapshot() {
    let settings = Settings {
        log_cache_bytes: 4 << 10,
        log_truncate_bytes: 16 << 10,
        log_retain_bytes_max: 64 << 10,
        ..Settings::default()
    };
    let mut cluster = cluster_of_three(&settings).await;
    let stopped = cluster.nodes.pop().unwrap();
    let listen = stopped.peer_address();
    let last_indexes: BTreeMap<GroupId, LogIndex> =
        stopped.fresh_summaries().await.iter().map(|it| (it.group, it.last)).collect();
    stopped.stop().await;
    let value = vec![7; 32 << 10];
    for round in 0..3 {
        for key in 0..48 {
            write(&cluster.nodes[round % 2], &format!("large-{key}"), &value).await;
        }
    }
    wait_for("a log begins after what the stopped node has", async || {
        let summaries = cluster.nodes[0].fresh_summaries().await;
        let partitions = summaries.iter().filter(|summary| summary.group != GroupId::CLUSTER);
        let is_truncated = |it: &GroupSummary| it.first > last_indexes[&it.group].next();
        if partitions.clone().any(is_truncated) { Ok(()) } else { Err(partitions.count()) }
    })
    .await;
    let back = NodeConfig {
        peer_listen: listen,
        settings: settings.clone(),
        ..config("n3", cluster.dir.path())
    };
    let back = Node::start(back).await.unwrap();
    wait_for("the transfers are complete", async || {
        for key in 0..48 {
            let name = Bytes::from(format!("large-{key}"));
            let options = RequestOptions { direct: true, ..within(TIMEOUT) };
            let served = back.router().read(name, Consistency::Stale, options).await;
            if served.is_ok_and(|it| it.value.is_some_and(|record| record.value == value)) {
                continue;
            }
            return Err(key);
        }
        Ok(())
    })
    .await;
    assert!(
        back.fresh_summaries().await.iter().any(|summary| summary.generation.get() > 1),
        "no replica was installed from a snapshot"
    );
    stop_all(cluster.nodes.into_iter().chain([back])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_resumed_bootstrap_adds_the_initial_node_that_was_missed() {
    let dir = TempDir::new().unwrap();
    let mut nodes = Vec::new();
    for name in ["n1", "n2", "n3"] {
        nodes.push(Node::start(config(name, dir.path())).await.unwrap());
    }
    // A bootstrap is interrupted before it reaches the last node. The others continue without that
    // node.
    let initial_nodes: Vec<_> = nodes.iter().map(|node| node.info().registration).collect();
    let initial_state = kvcore::cluster::bootstrap_state(&kvcore::cluster::BootstrapSpec {
        cluster: kvcore::ClusterId(77),
        initial_nodes,
        partition_bits: options().partition_bits,
        replication_factor: options().replication_factor,
        vnodes_per_node: 16,
        policy: TokenPolicy::Balanced,
        now_ms: 1,
        level: Level::NEWEST,
    })
    .unwrap();
    for node in &nodes[..2] {
        let request = PeerRequest::AcceptBootstrap(Box::new(initial_state.clone()));
        let deadline = Instant::now() + TIMEOUT;
        let accepted = nodes[2].peers.call_address(&address(node), request, deadline).await;
        assert_eq!(accepted.unwrap().1, PeerResponse::BootstrapAccepted);
    }
    write(&nodes[0], "early", b"1").await;
    wait_for("the cluster notes that the third is down", async || {
        let view = nodes[0].view().load().unwrap();
        let health = view.node(nodes[2].id()).unwrap().health;
        if health == kvcore::cluster::Health::Down { Ok(()) } else { Err(health) }
    })
    .await;

    let bootstrapped = nodes[2].init(nodes.iter().map(address).collect(), options()).await.unwrap();
    assert_eq!(bootstrapped.start, BootstrapStart::Resumed);
    assert_eq!(bootstrapped.cluster, initial_state.cluster);
    ready(&nodes.iter().collect::<Vec<_>>()).await;
    assert_eq!(read(&nodes[2], "early").await.as_deref(), Some(&b"1"[..]));
    wait_for("the third has what it missed", async || {
        let options = within(TIMEOUT);
        let key = Bytes::from_static(b"early");
        nodes[2].router().read(key, Consistency::Stale, options).await.unwrap().value.ok_or(())
    })
    .await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn an_initial_node_that_stopped_after_accepting_creates_its_replicas_on_restart() {
    let dir = TempDir::new().unwrap();
    let own_config = config("n1", dir.path());
    let first = Node::start(own_config.clone()).await.unwrap();
    let registration = first.info().registration;
    let listen = first.peer_address();
    first.stop().await;
    let initial_state = kvcore::cluster::bootstrap_state(&kvcore::cluster::BootstrapSpec {
        cluster: kvcore::ClusterId(78),
        initial_nodes: vec![registration],
        partition_bits: options().partition_bits,
        replication_factor: options().replication_factor,
        vnodes_per_node: 16,
        policy: TokenPolicy::Balanced,
        now_ms: 1,
        level: Level::NEWEST,
    })
    .unwrap();
    // Simulate a stop immediately after the node accepted the state.
    let (database, _, _) =
        storage::Database::open_in(&own_config.data_dir, own_config.storage.clone()).unwrap();
    database.accept_cluster(initial_state.cluster, &std::sync::Arc::new(initial_state)).unwrap();
    drop(database);

    let again = Node::start(NodeConfig { peer_listen: listen, ..own_config }).await.unwrap();
    ready(&[&again]).await;
    write(&again, "k", b"v").await;
    assert_eq!(read(&again, "k").await.as_deref(), Some(&b"v"[..]));
    again.stop().await;
}
