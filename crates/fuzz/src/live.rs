//! An in-process, single-node cluster.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use kvcore::decisions::bootstrap::BootstrapOptions;
use kvcore::{Faults, Settings};
use kvnode::frontend::limits::ClientLimits;
use kvnode::frontend::state::Frontend;
use kvnode::http::{App, HttpServer, serve};
use kvnode::node::service::NodeService;
use kvnode::node::{Node, NodeConfig};
use placement::{NodeName, PartitionBits, ReplicationFactor, TokenPolicy, Weight, Zone};
use storage::{DataDirectory, StorageSettings};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// A response counts as complete when the node sends nothing for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(50);

/// A running node.
pub struct Live {
    pub client_address: SocketAddr,
    pub peer_address: SocketAddr,
    _runtime: Runtime,
    _stop: watch::Sender<bool>,
}

impl Live {
    /// Starts a node in an empty directory derived from `name`, and bootstraps a cluster.
    pub fn start(name: &str) -> Self {
        // Ignore SIGPIPE, as the Rust runtime does before `main`, so that writing to a closed
        // connection returns an error.
        //
        // SAFETY: no handler is installed.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
        let runtime = Runtime::new().expect("a runtime starts");
        let directory = std::env::temp_dir().join(format!("ringkv-fuzz-{name}"));
        let _ = std::fs::remove_dir_all(&directory);
        let any = "127.0.0.1:0";
        let (stop, stopping) = watch::channel(false);
        let (client_address, peer_address) = runtime.block_on(async {
            let listener = TcpListener::bind(any).await.expect("there is a free port");
            let client_address = listener.local_addr().expect("it has an address");
            let node = Node::start(NodeConfig {
                name: NodeName::parse("n1").expect("a legal name"),
                zone: Zone::parse("z1").expect("a legal zone"),
                weight: Weight::ONE,
                data_dir: DataDirectory::open(&directory).expect("the directory can be created"),
                peer_listen: any.parse().expect("an address"),
                peer_advertised: None,
                client_advertised: client_address.to_string(),
                seeds: Vec::new(),
                value_bytes_max: 1 << 20,
                shared_settings: Default::default(),
                memory_bytes: 1 << 30,
                disk_reserve_bytes: 0,
                rejoin: false,
                stall_timeout: None,
                storage: StorageSettings::default(),
                settings: Settings::default(),
                shards: kvcore::Shards::ONE,
                credentials: None,
                faults: Faults::NONE,
            });
            let node = Arc::new(node.await.expect("the node starts"));
            let peer_address = node.peer_address();
            let options = BootstrapOptions {
                partition_bits: PartitionBits::new(2).expect("few partitions"),
                replication_factor: ReplicationFactor::DEFAULT,
                vnodes_per_node: 4,
                policy: TokenPolicy::Balanced,
                election_timeout_ms: None,
                is_filling: false,
            };
            let bootstrapped = node.init(vec![peer_address.to_string()], options).await;
            bootstrapped.expect("a node can bootstrap a cluster of its own");
            while node.router().ready().is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let service = Arc::new(NodeService::new(node));
            let frontend = Frontend::new(
                service.clone(),
                ClientLimits::default(),
                Arc::default(),
                stopping.clone(),
            );
            let app = App::new(Arc::new(frontend), service);
            tokio::spawn(serve(listener, HttpServer::new(Arc::new(app)), stopping));
            (client_address, peer_address)
        });
        Self { client_address, peer_address, _runtime: runtime, _stop: stop }
    }
}

/// Sends `bytes` on a new connection, and reads and discards the response.
pub fn send(address: SocketAddr, bytes: &[u8]) {
    let mut connection = TcpStream::connect(address).expect("the node listens");
    connection.set_read_timeout(Some(SILENCE_TIMEOUT)).expect("it is more than nothing");
    // The node may close the connection before it has read everything.
    let _ = connection.write_all(bytes).and_then(|()| connection.shutdown(Shutdown::Write));
    let mut response = [0; 1 << 16];
    while connection.read(&mut response).is_ok_and(|count| count > 0) {}
}
