//! A healthy cluster with Redis ports, some keys in each partition, and open watches.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use futures_util::future::try_join_all;
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::cluster::{Cluster, ClusterOptions, Node, READY_DEADLINE};
use integration_tests::measure::key_in;
use integration_tests::network::Links;
use integration_tests::plain_http;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::{Health, InitRequest};
use placement::PartitionId;

use super::watch::Watch;

/// Twice a node's `request_timeout`, so that a failure shows the node's own response.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name of each partition's key with the [`large_value`].
pub const LARGE: &str = "large";
/// The names of each partition's small keys. Each name is also the key's value.
pub const SMALL: [&str; 2] = ["small/1", "small/2"];
/// The prefix of one key in each partition. It has no tag.
pub const UNTAGGED: &str = "untagged";

/// Returns a text value of the default maximum size that compresses poorly.
pub fn large_value() -> Bytes {
    static VALUE: LazyLock<Bytes> = LazyLock::new(|| {
        (0..kvapi::VALUE_BYTES_MAX_DEFAULT).map(|_| rand::random_range(b'a'..=b'z')).collect()
    });
    Bytes::clone(&VALUE)
}

/// Returns options for one node per zone, with memory budgets that do not depend on the machine.
pub fn options(nodes: usize, partitions: u32) -> ClusterOptions {
    ClusterOptions {
        nodes,
        zones: nodes,
        partitions,
        arguments: vec!["--memory-bytes".to_owned(), "512MiB".to_owned()],
        is_secure: false,
        ..ClusterOptions::default()
    }
}

/// The nodes and partitions that a fault must not affect.
pub struct Healthy {
    pub nodes: Vec<usize>,
    pub partitions: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leader {
    pub node: usize,
    pub term: u64,
}

/// Leaders by partition.
pub type Leaders = BTreeMap<u32, Leader>;

/// The watches that were opened on a node before the fault.
pub struct EarlierWatches {
    pub all_keys: Watch,
    /// Tag watches, indexed by partition.
    pub tags: Vec<Watch>,
}

pub struct Fixture {
    pub cluster: Cluster,
    /// Indexed by node.
    pub watches: Vec<EarlierWatches>,
    /// Indexed by node.
    redis_ports: Vec<Reservation>,
    /// Each partition's owners, the primary first.
    owners: Vec<Vec<usize>>,
    http: reqwest::Client,
}

impl Fixture {
    /// Starts a cluster, and waits until the primaries lead.
    pub async fn start(options: ClusterOptions) -> anyhow::Result<Self> {
        let cluster = Cluster::start_without_bootstrap(options).await?;
        let peers = cluster.nodes().iter().map(Node::peer_address).collect();
        Self::bootstrap(cluster, peers).await
    }

    /// Like [`Fixture::start`], with a proxy in front of each node's peer port.
    pub async fn start_with_links(options: ClusterOptions) -> anyhow::Result<(Self, Links)> {
        let cluster = Cluster::start_without_bootstrap(options).await?;
        let links = Links::start(&cluster)?;
        Ok((Self::bootstrap(cluster, links.addresses()).await?, links))
    }

    /// Restarts the empty nodes with per-node arguments, and bootstraps a cluster that uses these
    /// peer addresses.
    async fn bootstrap(mut cluster: Cluster, peers: Vec<String>) -> anyhow::Result<Self> {
        let mut redis_ports = Vec::new();
        for (node, peer) in peers.iter().enumerate() {
            let port = ports::reserve()?;
            let redis = port.address();
            redis_ports.push(port);
            let seeds: Vec<String> = peers.iter().filter(|it| *it != peer).cloned().collect();
            let own = ["--redis-addr", redis.as_str(), "--advertise-peer-addr", peer.as_str()];
            cluster.node(node).kill()?;
            cluster.set_seeds(node, &seeds);
            cluster.set_own_arguments(node, &own);
            cluster.node(node).start()?;
        }
        for node in cluster.running() {
            cluster.wait_status(node, "/livez", 200).await?;
        }
        let request = InitRequest { partitions: cluster.partitions(), ..InitRequest::new(peers) };
        cluster.client().init(&request).await.context("cannot bootstrap the cluster")?;
        cluster.wait_ready().await?;

        let http = plain_http::client().build()?;
        let mut fixture =
            Self { cluster, watches: Vec::new(), redis_ports, owners: Vec::new(), http };
        for partition in fixture.partitions() {
            let owners = fixture.seed_partition(partition).await?;
            fixture.owners.push(owners);
        }
        for node in fixture.cluster.running() {
            let watches = fixture.open_watches(node).await?;
            fixture.watches.push(watches);
        }
        fixture.wait_primaries_lead().await?;
        Ok(fixture)
    }

    /// Writes a partition's keys, and returns its owners.
    async fn seed_partition(&self, partition: u32) -> anyhow::Result<Vec<usize>> {
        for name in SMALL {
            self.seed(&self.key(partition, name), name).await?;
        }
        self.seed(&self.key(partition, LARGE), large_value()).await?;
        let untagged = self.untagged_key(partition);
        self.seed(&untagged, "v").await?;
        let owners = self.cluster.locate(0, untagged.as_bytes()).await?.owners;
        owners.iter().map(|owner| self.cluster.index_of(owner.name.as_str())).collect()
    }

    /// Writes a key that a test needs. Unlike the matrix, it retries.
    pub async fn seed(&self, key: &str, value: impl Into<Bytes>) -> anyhow::Result<()> {
        let put = Request::put(format!("/v1/kv/{key}"), value);
        wait_for(&format!("a write of {key}"), READY_DEADLINE, async || {
            match Wire::new(self.http_address(0)).exchange(&put, RESPONSE_TIMEOUT).await {
                Exchange::Responded(reply) if reply.status == 204 => Ok(()),
                Exchange::Responded(reply) => Err(reply.to_string()),
                Exchange::NotSent(why) | Exchange::Lost(why) => Err(why),
            }
        })
        .await
    }

    async fn open_watches(&self, node: usize) -> anyhow::Result<EarlierWatches> {
        let all_keys = wait_for("a watch over all keys", READY_DEADLINE, async || {
            self.watch(node, "prefix=").await.map_err(|error| format!("{error:#}"))
        })
        .await?;
        let mut tags = Vec::new();
        for partition in self.partitions() {
            tags.push(self.watch(node, &format!("prefix={}", self.key(partition, ""))).await?);
        }
        Ok(EarlierWatches { all_keys, tags })
    }

    /// Opens a watch with this query string.
    pub async fn watch(&self, node: usize, query: &str) -> anyhow::Result<Watch> {
        let url = format!("http://{}/v1/watch?{query}", self.http_address(node));
        Watch::open(self.http.get(url)).await
    }

    pub fn http_address(&self, node: usize) -> String {
        self.cluster.node(node).client_address()
    }

    pub fn redis_address(&self, node: usize) -> String {
        self.redis_ports[node].address()
    }

    pub fn partitions(&self) -> Range<u32> {
        0..self.cluster.partitions()
    }

    /// Returns a partition's owners, the primary first.
    pub fn owners(&self, partition: u32) -> &[usize] {
        &self.owners[partition as usize]
    }

    pub fn primary(&self, partition: u32) -> usize {
        self.owners(partition)[0]
    }

    /// Returns the key with this name under the partition's tag.
    pub fn key(&self, partition: u32, name: &str) -> String {
        let tag = key_in(PartitionId::new(partition), self.cluster.partitions(), "tag");
        format!("{{{tag}}}/{name}")
    }

    /// Returns the partition's key with the prefix [`UNTAGGED`].
    pub fn untagged_key(&self, partition: u32) -> String {
        key_in(PartitionId::new(partition), self.cluster.partitions(), UNTAGGED)
    }

    /// Returns the nodes other than `faulty`, and the partitions that have a majority among them.
    pub fn healthy_without(&self, faulty: &[usize]) -> Healthy {
        let nodes = (0..self.cluster.nodes().len()).filter(|node| !faulty.contains(node)).collect();
        let has_majority = |partition: &u32| {
            let owners = self.owners(*partition);
            owners.iter().filter(|owner| !faulty.contains(owner)).count() > owners.len() / 2
        };
        Healthy { nodes, partitions: self.partitions().filter(has_majority).collect() }
    }

    /// Waits until each healthy partition has a healthy leader, on which its healthy replicas
    /// agree.
    pub async fn wait_leaders(&self, healthy: &Healthy) -> anyhow::Result<Leaders> {
        wait_for("healthy leaders", READY_DEADLINE, async || self.leaders(healthy).await).await
    }

    async fn wait_primaries_lead(&self) -> anyhow::Result<()> {
        let all = self.healthy_without(&[]);
        wait_for("the primaries to lead", READY_DEADLINE, async || {
            let leaders = self.leaders(&all).await?;
            let is_settled = self.partitions().all(|it| leaders[&it].node == self.primary(it));
            if is_settled { Ok(()) } else { Err(format!("{leaders:?}")) }
        })
        .await
    }

    async fn leaders(&self, healthy: &Healthy) -> Result<Leaders, String> {
        let mut leaders = Leaders::new();
        for &node in &healthy.nodes {
            let info = self.cluster.info(node).await.map_err(|error| format!("{error:#}"))?;
            for replica in info.replicas.iter().flatten() {
                let partition = replica.partition.get();
                if !healthy.partitions.contains(&partition) {
                    continue;
                }
                let seen = || format!("{} has {replica:?}", info.name);
                let name = replica.leader.as_ref().ok_or_else(seen)?;
                let node = self.cluster.index_of(name.as_str()).map_err(|_| seen())?;
                let leader = Leader { node, term: replica.term };
                let is_agreed = *leaders.entry(partition).or_insert(leader) == leader;
                if !is_agreed || !healthy.nodes.contains(&node) {
                    return Err(seen());
                }
            }
        }
        match healthy.partitions.iter().find(|partition| !leaders.contains_key(*partition)) {
            Some(partition) => Err(format!("no node reports partition {partition}")),
            None => Ok(leaders),
        }
    }

    /// Waits until no healthy node considers the unresponsive node up. Until then, a node without a
    /// replica may forward a write to the old leader, and the write's outcome is unknown.
    pub async fn wait_suspected(&self, faulty: usize, healthy: &Healthy) -> anyhow::Result<()> {
        let name = self.cluster.node(faulty).name.as_str();
        try_join_all(healthy.nodes.iter().map(|node| self.wait_not_up(*node, name))).await?;
        Ok(())
    }

    async fn wait_not_up(&self, observer: usize, name: &str) -> anyhow::Result<()> {
        wait_for(&format!("{name} to be suspected"), READY_DEADLINE, async || {
            let status = self.cluster.status(observer).await.map_err(|it| format!("{it:#}"))?;
            let is_up =
                status.nodes.iter().any(|it| it.name.as_str() == name && it.health == Health::Up);
            if is_up { Err("it is up".to_owned()) } else { Ok(()) }
        })
        .await
    }

    /// See [`Cluster::finish`].
    pub fn finish(self) -> anyhow::Result<()> {
        self.cluster.finish()
    }
}
