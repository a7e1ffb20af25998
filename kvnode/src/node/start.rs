//! What a node is started with, and why it may not start.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};

use kvcore::{Faults, Settings, Shards};
use placement::{NodeName, Weight, Zone};
use storage::{OpenError, StorageSettings};
use thiserror::Error;

use crate::tls::Credentials;

/// The first report of a slow step, and the longest time between two reports.
const REPORT_AFTER: Duration = Duration::from_secs(2);
const REPORT_EVERY_MAX: Duration = Duration::from_secs(30);

/// Waits for a step of the start, and logs that it is still running at growing intervals.
pub(super) async fn reporting<T>(step: &str, work: impl Future<Output = T>) -> T {
    let (mut work, began, mut pause) = (pin!(work), Instant::now(), REPORT_AFTER);
    loop {
        if let Ok(done) = tokio::time::timeout(pause, &mut work).await {
            return done;
        }
        tracing::info!("still starting after {} s: {step}", began.elapsed().as_secs());
        pause = (2 * pause).min(REPORT_EVERY_MAX);
    }
}

/// What a node is started with.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Its name, unique in its cluster.
    pub name: NodeName,
    /// The zone whose loss it would not survive.
    pub zone: Zone,
    /// Its share of the data relative to other nodes.
    pub weight: Weight,
    /// Where its data is.
    pub data_dir: PathBuf,
    /// Where it listens for other nodes; port 0 takes a free one.
    pub peer_listen: SocketAddr,
    /// Where other nodes reach it, as `host:port`; the address listened on if not given.
    pub peer_advertised: Option<String>,
    /// Where clients reach it, as `host:port`.
    pub client_advertised: String,
    /// Peer addresses of nodes that may know the cluster.
    pub seeds: Vec<String>,
    /// The longest value taken, in bytes.
    pub value_bytes_max: usize,
    /// The memory budget, in bytes.
    pub memory_bytes: usize,
    /// Writes of clients are refused when the disk has fewer bytes free.
    pub disk_reserve_bytes: u64,
    /// What an operator may set about the store.
    pub storage: StorageSettings,
    /// Times and limits of the core.
    pub settings: Settings,
    /// Among how many threads the core divides its partitions.
    pub shards: Shards,
    /// How the node proves who it is; without them everybody is trusted.
    pub credentials: Option<Credentials>,
    /// Deliberate faults, for tests.
    pub faults: Faults,
    /// A file that says where plans are to be held back; only tests name one.
    #[cfg(feature = "faults")]
    pub hold_file: Option<PathBuf>,
}

/// Why a node did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The peer address cannot be listened on.
    #[error("cannot listen for other nodes on {address}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's word.
        source: std::io::Error,
    },
    /// The store does not open.
    #[error(transparent)]
    Storage(#[from] OpenError),
    /// The data directory is fenced.
    #[error("{}", .0.explain(.1))]
    Fenced(Box<crate::identity::admission::Fenced>, PathBuf),
    /// The opening of the store was interrupted.
    #[error("interrupted while opening the store")]
    Interrupted(#[from] tokio::task::JoinError),
    /// A thread cannot be started.
    #[error("cannot start a thread")]
    Thread(#[source] std::io::Error),
}
