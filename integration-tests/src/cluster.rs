//! A cluster of real processes with its own directory. Nodes run on loopback, on hosts of a
//! [network](crate::network), or in containers.
//!
//! Invariants:
//! - Ports stay reserved for the cluster's lifetime, even while a node is down.
//! - No process outlives its cluster.
//! - A cluster that is dropped without [`finish`](Cluster::finish) keeps its logs and prints their
//!   location.

mod compose;
pub mod credentials;
pub mod ports;
pub mod process;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use kvapi::{Client, ClientOptions, Endpoint, InitRequest, LocateAnswer, NodeInfo};
use tempfile::TempDir;
use test_faults::clock::Clock;

pub use credentials::Credentials;
pub use process::Node;

use crate::network::Host;
use crate::wait::wait_for;
use crate::wire::{Exchange, Request, Wire};

/// Timeout for started nodes to respond, and for a bootstrapped cluster to become ready.
pub const READY_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of one small query to a node.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Lines of each log that are shown when a test fails.
const TAIL_LINES: usize = 12;

#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub nodes: usize,
    /// Number of zones. Nodes are assigned to them round-robin.
    pub zones: usize,
    /// Number of partitions. A small number keeps tests cheap.
    pub partitions: u32,
    /// The node binary. Defaults to `kvnode`, as located by `find_binary`.
    pub binary: Option<PathBuf>,
    /// Extra arguments for every node.
    pub arguments: Vec<String>,
    /// The disk shim to preload into every node.
    pub preload: Option<crate::shim::Shim>,
    /// Whether the initial nodes serve the [Redis protocol](Node::redis_address).
    pub serves_redis: bool,
    /// Whether each node gets a [clock](Node::clock) of its own, which tests can shift and stop.
    pub has_own_clocks: bool,
    /// Whether nodes and clients use credentials. `RINGKV_SECURE=1` makes this the default for all
    /// tests.
    pub is_secure: bool,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            nodes: 3,
            zones: 3,
            partitions: 16,
            binary: None,
            arguments: Vec::new(),
            preload: None,
            serves_redis: false,
            has_own_clocks: false,
            is_secure: std::env::var_os("RINGKV_SECURE").is_some(),
        }
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    partitions: u32,
    client: Client,
    binary: PathBuf,
    arguments: Vec<String>,
    preload: Option<crate::shim::Shim>,
    credentials: Option<Credentials>,
    /// `None` after the directory has been removed or persisted.
    directory: Option<TempDir>,
    /// The Compose project, if the nodes are containers.
    _project: Option<compose::Project>,
}

impl Cluster {
    /// Starts and bootstraps a cluster, and waits until every node is ready.
    pub async fn start(options: ClusterOptions) -> anyhow::Result<Self> {
        let cluster = Self::start_without_bootstrap(options).await?;
        cluster.bootstrap().await?;
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Starts the nodes and waits until each is live.
    pub async fn start_without_bootstrap(options: ClusterOptions) -> anyhow::Result<Self> {
        let binary = match &options.binary {
            Some(binary) => binary.clone(),
            None => find_binary("kvnode", "KVNODE")?,
        };
        let directory = tempfile::Builder::new().prefix("ringkv-it-").tempdir()?;
        let common_arguments = options.arguments.clone();
        let mut nodes = Vec::new();
        for index in 0..options.nodes {
            let name = launcher::node_name(index);
            let zone = launcher::zone_name(index, options.zones);
            nodes.push(Node::new(directory.path(), name, zone, binary.clone())?);
        }
        let credentials = match options.is_secure {
            true => Some(Credentials::create(directory.path(), &mut nodes)?),
            false => None,
        };
        let peers: Vec<String> = nodes.iter().map(Node::peer_address).collect();
        for node in &mut nodes {
            node.seeds = launcher::seeds_for(&node.peer_address(), peers.iter().cloned());
            node.set_arguments(options.arguments.clone());
            if let Some(shim) = &options.preload {
                node.set_environment(shim.environment(&node.name)?);
            }
            node.redis = options.serves_redis.then(ports::reserve).transpose()?;
            node.clock = options.has_own_clocks.then(Clock::build).transpose()?;
        }
        let endpoints: Vec<Endpoint> =
            nodes.iter().map(|node| node.client_address().parse()).collect::<Result<_, _>>()?;
        let security = credentials.as_ref().map(|it| it.security.clone());
        let client_options =
            ClientOptions { deadline: READY_DEADLINE, security, ..Default::default() };
        let client = Client::new(&endpoints, client_options);
        let partitions = options.partitions;
        let cluster = Self {
            nodes,
            partitions,
            client,
            binary,
            arguments: common_arguments,
            preload: options.preload,
            credentials,
            directory: Some(directory),
            _project: None,
        };
        for node in &cluster.nodes {
            node.start()?;
        }
        for index in 0..cluster.nodes.len() {
            cluster.wait_status(index, "/livez", 200).await?;
        }
        Ok(cluster)
    }

    /// Bootstraps the cluster with all its nodes.
    pub async fn bootstrap(&self) -> anyhow::Result<()> {
        let mut request = InitRequest::new(self.nodes.iter().map(Node::peer_address).collect());
        request.partitions = self.partitions;
        self.client.init(&request).await.context("cannot bootstrap the cluster")?;
        Ok(())
    }

    /// Starts another node, waits until it has registered as a spare, and returns its index.
    pub async fn add_spare(&mut self, zone: &str) -> anyhow::Result<usize> {
        self.add_spare_with(zone, &[]).await
    }

    /// Like [`Cluster::add_spare`], with extra arguments for the new node only.
    pub async fn add_spare_with(&mut self, zone: &str, own: &[&str]) -> anyhow::Result<usize> {
        let index = self.start_spare(zone, own)?;
        self.wait_registered(index).await?;
        Ok(index)
    }

    /// Like [`Cluster::add_spare_with`], without waiting.
    pub fn start_spare(&mut self, zone: &str, own: &[&str]) -> anyhow::Result<usize> {
        let root = self.directory().to_owned();
        let index = self.nodes.len();
        let name = launcher::node_name(index);
        let mut node = Node::new(&root, name, zone.to_owned(), self.binary.clone())?;
        let peers = self.nodes.iter().map(Node::peer_address);
        node.seeds = launcher::seeds_for(&node.peer_address(), peers);
        node.set_arguments(self.arguments.clone());
        node.set_own_arguments(own);
        if let Some(shim) = &self.preload {
            node.set_environment(shim.environment(&node.name)?);
        }
        if self.nodes.iter().any(|other| other.clock.is_some()) {
            node.clock = Some(Clock::build()?);
        }
        if let Some(credentials) = &self.credentials {
            credentials.add(&mut node)?;
        }
        node.start()?;
        self.nodes.push(node);
        Ok(index)
    }

    /// Adds a node with a clone of the data directory of node `of`, in the same zone and with all
    /// nodes as seeds. Returns its index without starting it.
    pub fn add_clone(&mut self, of: usize, name: &str) -> anyhow::Result<usize> {
        let (index, original) = (self.nodes.len(), self.node(of));
        let root = self.directory().join(format!("machine{index}"));
        let mut clone =
            Node::new(&root, name.to_owned(), original.zone.clone(), original.binary())?;
        original.snapshot(&clone.data_dir)?;
        clone.seeds = self.nodes.iter().map(Node::peer_address).collect();
        clone.set_arguments(self.arguments.clone());
        self.nodes.push(clone);
        Ok(index)
    }

    /// Replaces a node's own arguments. Takes effect at its next start.
    pub fn set_own_arguments(&mut self, index: usize, own: &[&str]) {
        self.nodes[index].set_own_arguments(own);
    }

    /// Replaces a node's extra environment variables. Takes effect at its next start.
    pub fn set_environment(&mut self, index: usize, environment: Vec<(String, String)>) {
        self.nodes[index].set_environment(environment);
    }

    /// Changes a node's zone. Takes effect at its next start.
    pub fn set_zone(&mut self, index: usize, zone: &str) {
        zone.clone_into(&mut self.nodes[index].zone);
    }

    /// Replaces a node's seeds. Takes effect at its next start.
    pub fn set_seeds(&mut self, index: usize, seeds: &[String]) {
        self.nodes[index].seeds = seeds.to_vec();
    }

    /// Assigns a node a new peer port, which takes effect at its next start. Returns the old
    /// reservation.
    pub fn change_peer_port(&mut self, index: usize) -> anyhow::Result<ports::Reservation> {
        Ok(std::mem::replace(&mut self.nodes[index].peer, ports::reserve()?))
    }

    /// Waits until a node has registered with the cluster.
    pub async fn wait_registered(&self, index: usize) -> anyhow::Result<()> {
        let what = format!("{} to be registered", self.node(index).name);
        wait_for(&what, READY_DEADLINE, async || {
            let info = self.info(index).await.map_err(|error| format!("{error:#}"))?;
            match info.stage {
                kvapi::NodeStage::Uninitialised | kvapi::NodeStage::Registering => {
                    Err(format!("{:?}", info.stage))
                }
                _ => Ok(()),
            }
        })
        .await
    }

    /// Returns the binary that the cluster was started with.
    pub fn initial_binary(&self) -> &Path {
        &self.binary
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the indexes of the started nodes.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|index| self.nodes[*index].is_started()).collect()
    }

    /// Returns the hosts of the started nodes that match `is_wanted`.
    pub fn hosts(&self, is_wanted: impl Fn(&Node) -> bool) -> anyhow::Result<Vec<Host>> {
        self.nodes.iter().filter(|it| it.is_started() && is_wanted(it)).map(Node::host).collect()
    }

    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    /// Returns the index of the node with this name.
    pub fn index_of(&self, name: &str) -> anyhow::Result<usize> {
        let index = self.nodes.iter().position(|node| node.name == name);
        index.with_context(|| format!("no node is called {name}"))
    }

    /// Returns the disk shim that the nodes have preloaded, if any.
    pub fn disk_shim(&self) -> Option<&crate::shim::Shim> {
        self.preload.as_ref()
    }

    /// Appends a marker line to every node's log, to help with debugging.
    pub fn annotate_logs(&self, what: &str) -> anyhow::Result<()> {
        for node in &self.nodes {
            let mut log = File::options().append(true).open(&node.log_path)?;
            log.write_all(format!("--- {what}\n").as_bytes())?;
        }
        Ok(())
    }

    pub fn partitions(&self) -> u32 {
        self.partitions
    }

    /// Returns the cluster's credentials, if it is secure.
    pub fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Returns a client for admin requests. It does not route by the ring.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Connects a client that routes by the ring.
    pub async fn routing_client(&self, deadline: Duration) -> anyhow::Result<Client> {
        self.connect(ClientOptions { deadline, ..Default::default() }).await
    }

    /// Like [`Self::routing_client`], with these options and the cluster's credentials.
    pub async fn connect(&self, options: ClientOptions) -> anyhow::Result<Client> {
        let security = self.credentials.as_ref().map(|it| it.security.clone());
        Ok(Client::connect(self.client.endpoints(), ClientOptions { security, ..options }).await?)
    }

    /// Returns the HTTP addresses of all nodes.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(Node::client_address).collect()
    }

    /// Waits until every started node is ready.
    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        for (index, node) in self.nodes.iter().enumerate() {
            if node.is_started() {
                self.wait_node_ready(index).await?;
            }
        }
        Ok(())
    }

    pub async fn wait_node_ready(&self, index: usize) -> anyhow::Result<()> {
        self.wait_status(index, "/readyz", 200).await
    }

    /// Starts a node that is down and waits until it is ready.
    pub async fn restart(&self, index: usize) -> anyhow::Result<()> {
        self.node(index).start()?;
        self.wait_node_ready(index).await
    }

    /// Queries a node for its state and its replicas.
    pub async fn info(&self, index: usize) -> anyhow::Result<NodeInfo> {
        let path = format!("{}?replicas=true", kvapi::admin::NODE_PATH);
        let reply = self.http_get(index, &path).await?;
        serde_json::from_slice(&reply).context("cannot parse the node info")
    }

    /// Queries a node for the location of a key.
    pub async fn locate(&self, index: usize, key: &[u8]) -> anyhow::Result<LocateAnswer> {
        let reply = self.http_get(index, &kvapi::paths::locate_path(key)).await?;
        serde_json::from_slice(&reply).context("cannot parse the locate response")
    }

    /// Returns the leader of a key's partition according to node `index`. Waits until that node
    /// knows a leader.
    pub async fn leader_of(&self, index: usize, key: &[u8]) -> anyhow::Result<usize> {
        let what = format!("a leader for {:?}", String::from_utf8_lossy(key));
        let name = wait_for(&what, READY_DEADLINE, async || {
            let located = self.locate(index, key).await.map_err(|error| format!("{error:#}"))?;
            let leader = located.leader.ok_or("no leader is known")?;
            Ok(leader.name.to_string())
        })
        .await?;
        self.index_of(&name)
    }

    /// Returns the leader of group 0 according to node `index`.
    pub async fn cluster_leader(&self, index: usize) -> anyhow::Result<usize> {
        let name = wait_for("a leader of group 0", READY_DEADLINE, async || {
            let status = self.status(index).await.map_err(|error| format!("{error:#}"))?;
            Ok(status.group0.leader.ok_or("no leader is known")?.to_string())
        })
        .await?;
        self.index_of(&name)
    }

    /// Queries a node for the cluster status.
    pub async fn status(&self, index: usize) -> anyhow::Result<kvapi::ClusterStatus> {
        Ok(serde_json::from_slice(&self.http_get(index, kvapi::admin::STATUS_PATH).await?)?)
    }

    /// Sends a `GET` to a node and returns the body. Fails unless the status is 200.
    pub async fn http_get(&self, index: usize, path: &str) -> anyhow::Result<Vec<u8>> {
        let node = self.node(index);
        let mut wire = Wire::new(node.client_address());
        match wire.exchange(&Request::get(path), QUERY_TIMEOUT).await {
            Exchange::Responded(reply) if reply.status == 200 => Ok(reply.body),
            Exchange::Responded(reply) => bail!("{} {path}: {reply}", node.name),
            Exchange::NotSent(reason) | Exchange::Lost(reason) => {
                bail!("{} {path}: {reason}", node.name)
            }
        }
    }

    /// Waits until a `GET` of `path` on a node returns `status`.
    pub async fn wait_status(&self, index: usize, path: &str, status: u16) -> anyhow::Result<()> {
        let node = self.node(index);
        let what = format!("{status} from {} of {}", path, node.name);
        wait_for(&what, READY_DEADLINE, async || {
            node.check_running().map_err(|error| error.to_string())?;
            let mut wire = Wire::new(node.client_address());
            match wire.exchange(&Request::get(path), QUERY_TIMEOUT).await {
                Exchange::Responded(reply) if reply.status == status => Ok(()),
                Exchange::Responded(reply) => Err(reply.to_string()),
                Exchange::NotSent(reason) | Exchange::Lost(reason) => Err(reason),
            }
        })
        .await
    }

    /// Shuts down the cluster after a successful test and removes its directory. Fails if a node
    /// has exited unexpectedly or panicked.
    pub fn finish(mut self) -> anyhow::Result<()> {
        for node in &self.nodes {
            node.check_running()?;
            let log = node.log();
            let panic = log.lines().find(|line| line.contains("panicked at"));
            ensure!(panic.is_none(), "{} panicked: {}", node.name, panic.unwrap_or_default());
        }
        Node::kill_all(self.nodes.iter());
        if let Some(directory) = self.directory.take() {
            directory.close().context("cannot remove the cluster's directory")?;
        }
        Ok(())
    }

    /// Kills the nodes and removes the cluster's directory, whatever state the nodes are in.
    pub fn discard(mut self) {
        Node::kill_all(self.nodes.iter());
        self.directory = None;
    }

    /// Kills the nodes, and returns the directory in which their data and logs remain.
    pub fn keep(mut self) -> PathBuf {
        Node::kill_all(self.nodes.iter());
        self.directory.take().map(TempDir::keep).unwrap_or_default()
    }

    /// Returns the parent of the nodes' directories.
    pub fn directory(&self) -> &Path {
        self.directory.as_ref().map_or(Path::new(""), TempDir::path)
    }

    fn show_logs(&self) {
        for node in &self.nodes {
            eprintln!("--- the end of {}'s log, {}", node.name, node.log_path.display());
            eprintln!("{}", launcher::log_tail(&node.log_path, TAIL_LINES));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        Node::kill_all(self.nodes.iter());
        let Some(directory) = self.directory.take() else { return };
        self.show_logs();
        let directory = directory.keep();
        if std::env::var_os("RINGKV_KEEP_DATA").is_none() {
            for node in self.nodes.iter().filter(|node| node.data_dir.starts_with(&directory)) {
                // Keep only the logs, because the data would fill the disk.
                let _ = std::fs::remove_dir_all(&node.data_dir);
            }
        }
        eprintln!("--- logs are kept in {}", directory.display());
    }
}

/// Locates a binary of this workspace: at the path in the environment variable `variable`, or else
/// next to the current executable.
pub fn find_binary(name: &str, variable: &str) -> anyhow::Result<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        let path = PathBuf::from(path);
        ensure!(path.is_file(), "{variable} names {}, which is not a file", path.display());
        return Ok(path);
    }
    let own = std::env::current_exe().context("cannot find the path of the current executable")?;
    // The long runs are in the same directory as the binaries. For tests, `scripts/test` sets the
    // variable.
    let candidates = own.ancestors().skip(1).take(2).map(|directory| directory.join(name));
    let found = candidates.into_iter().find(|path| path.is_file());
    found.with_context(|| {
        format!("{name} is not built: run the test through `make`, or name it in {variable}")
    })
}

/// Locates `kvnode` or `kvctl` of the release with this commit.
///
/// The calling test must be in a module named `from_COMMIT`. By that name, `scripts/test` builds
/// the release, and chooses the test's tier.
pub fn released_binary(name: &str, commit: &str) -> anyhow::Result<PathBuf> {
    let directory = std::env::var_os("RINGKV_RELEASES")
        .context("RINGKV_RELEASES is not set: run the test through `make`")?;
    let path = Path::new(&directory).join(format!("{name}-{commit}"));
    ensure!(path.is_file(), "{} is not built: run `scripts/previous {commit}`", path.display());
    Ok(path)
}
