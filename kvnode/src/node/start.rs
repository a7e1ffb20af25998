//! A node's startup configuration and startup errors.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};

use kvcore::decisions::floor::OldMember;
use kvcore::storage::Boot;
use kvcore::{Faults, Settings, Shards};
use placement::{NodeName, Weight, Zone};
use storage::{DataDirectory, Database, Identity, OpenError, StorageSettings};
use thiserror::Error;

use crate::tls::Credentials;

/// The delay before a slow step is first logged, and the longest interval between log lines.
const REPORT_AFTER: Duration = Duration::from_secs(2);
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Opens or creates the store in the data directory.
pub(super) async fn open_store(
    config: &NodeConfig,
) -> Result<(Database, Boot, Identity), StartError> {
    let has_many_writers = config.shards != Shards::ONE;
    let settings = StorageSettings { has_many_writers, ..config.storage.clone() };
    let data_dir = config.data_dir.clone();

    let opening = tokio::task::spawn_blocking(move || Database::open_in(&data_dir, settings));
    let step = "opening the store, which replays the write-ahead log and needs free disk space";
    let opened = log_if_slow(step, opening).await??;

    // Replaying the write-ahead log has filled memtables, which are flushed now.
    allocator::trim();
    Ok(opened)
}

/// Awaits a startup step, and logs at growing intervals that it is still running.
pub(super) async fn log_if_slow<T>(step: &str, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let began = Instant::now();
    let mut pause = REPORT_AFTER;
    loop {
        if let Ok(done) = tokio::time::timeout(pause, &mut work).await {
            return done;
        }
        tracing::info!("still starting after {} s: {step}", began.elapsed().as_secs());
        pause = (2 * pause).min(REPORT_INTERVAL_MAX);
    }
}

/// A node's startup configuration.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Unique within the cluster.
    pub name: NodeName,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's share of the data, relative to other nodes.
    pub weight: Weight,
    pub data_dir: DataDirectory,
    /// The listen address for peers. Port 0 picks a free port.
    pub peer_listen: SocketAddr,
    /// The `host:port` at which peers reach this node. Defaults to the listen address.
    pub peer_advertised: Option<String>,
    /// The `host:port` at which clients reach this node.
    pub client_advertised: String,
    /// Peer addresses of nodes that may belong to the cluster.
    pub seeds: Vec<String>,
    /// Whether the node regains its place in the ring automatically.
    pub rejoin: bool,
    pub value_bytes_max: usize,
    /// The settings that `kvctl check` compares between nodes.
    pub shared_settings: BTreeMap<String, String>,
    /// The node's memory budget.
    pub memory_bytes: usize,
    /// Client writes are rejected when the disk has less free space.
    pub disk_reserve_bytes: u64,
    /// The process exits after a stall of this length, if its peers work.
    pub stall_timeout: Option<Duration>,
    pub storage: StorageSettings,
    /// Timeouts and limits of the core.
    pub settings: Settings,
    /// The number of threads among which the core divides its partitions.
    pub shards: Shards,
    /// TLS credentials. Without them, all peers and clients are trusted.
    pub credentials: Option<Credentials>,
    /// Injected faults, for tests.
    pub faults: Faults,
    /// A file that names the stage at which plans are held. Only tests set it.
    #[cfg(feature = "faults")]
    pub hold_file: Option<PathBuf>,
}

/// The reason why a node failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    #[error("cannot listen for other nodes on {address}")]
    Listen { address: SocketAddr, source: std::io::Error },
    /// The store cannot be opened.
    #[error(transparent)]
    Storage(#[from] OpenError),
    #[error("{}", .0.explain(.1))]
    Fenced(Box<crate::identity::admission::Fenced>, PathBuf),
    /// The data directory is below the floor, and so is a running member.
    #[error(transparent)]
    OldMember(#[from] OldMember),
    #[error("interrupted while opening the store")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("cannot start a thread")]
    Thread(#[source] std::io::Error),
}
