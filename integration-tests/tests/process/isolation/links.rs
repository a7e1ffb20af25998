//! Proxies in front of the nodes' peer ports. They cut or slow all links of one node, and need no
//! root privileges.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::Cluster;
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::wait::hold;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

/// Offset of the sender's node ID in a frame header. See `kvnode/src/transport/frame.rs`.
const NODE_ID_OFFSET: usize = 24;
/// A slow connection passes one chunk after each delay: at most 640 KiB per second.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNK_DELAY: Duration = Duration::from_millis(100);

/// A fault on all links of a node, in both directions.
#[derive(Clone, Copy)]
pub enum LinkFault {
    /// All data is lost, and connections stay open.
    Cut,
    /// Data is delayed, and the bandwidth is low.
    Slow,
}

struct FaultyNode {
    index: usize,
    id: u128,
    fault: LinkFault,
}

/// One proxy for each node. They run until this is dropped.
pub struct Links {
    ports: Vec<Reservation>,
    faulty: Arc<OnceLock<FaultyNode>>,
    _proxies: JoinSet<()>,
}

impl Links {
    pub async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let faulty = Arc::new(OnceLock::new());
        let (mut reserved, mut proxies) = (Vec::new(), JoinSet::new());
        for (index, node) in cluster.nodes().iter().enumerate() {
            let port = ports::reserve()?;
            let listener = TcpListener::bind(port.address()).await?;
            reserved.push(port);
            let proxy = Proxy { index, address: node.peer_address(), faulty: Arc::clone(&faulty) };
            proxies.spawn(proxy.serve(listener));
        }
        Ok(Self { ports: reserved, faulty, _proxies: proxies })
    }

    /// Returns the peer address that each node must advertise.
    pub fn addresses(&self) -> Vec<String> {
        self.ports.iter().map(Reservation::address).collect()
    }

    /// Impairs all open and future connections from and to a node, including relayed connections.
    pub async fn impair(
        &self,
        cluster: &Cluster,
        index: usize,
        fault: LinkFault,
    ) -> anyhow::Result<()> {
        let id = cluster.info(index).await?.id.as_u128();
        ensure!(
            self.faulty.set(FaultyNode { index, id, fault }).is_ok(),
            "a node is already impaired"
        );
        Ok(())
    }
}

/// The proxy in front of one node.
#[derive(Clone)]
struct Proxy {
    index: usize,
    address: String,
    faulty: Arc<OnceLock<FaultyNode>>,
}

impl Proxy {
    async fn serve(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(self.clone().forward(stream));
        }
    }

    /// Forwards a connection until either end closes it.
    async fn forward(self, mut dialer: TcpStream) -> io::Result<()> {
        let (mut head, mut id) = ([0_u8; NODE_ID_OFFSET], [0_u8; 16]);
        dialer.read_exact(&mut head).await?;
        dialer.read_exact(&mut id).await?;
        let (dialer_id, consumed) = (u128::from_le_bytes(id), [&head[..], &id[..]].concat());

        let mut target = TcpStream::connect(self.address.as_str()).await?;
        dialer.set_nodelay(true)?;
        target.set_nodelay(true)?;
        let (from_dialer, to_dialer) = dialer.split();
        let (from_target, to_target) = target.split();
        let from_dialer = AsyncReadExt::chain(consumed.as_slice(), from_dialer);
        tokio::select! {
            ended = self.copy(dialer_id, from_dialer, to_target) => ended,
            ended = self.copy(dialer_id, from_target, to_dialer) => ended,
        }
    }

    async fn copy(
        &self,
        dialer_id: u128,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut chunk = vec![0_u8; CHUNK_BYTES];
        loop {
            let length = from.read(&mut chunk).await?;
            if length == 0 {
                return Ok(());
            }
            match self.fault(dialer_id) {
                Some(LinkFault::Cut) => continue,
                Some(LinkFault::Slow) => hold(CHUNK_DELAY).await,
                None => {}
            }
            to.write_all(&chunk[..length]).await?;
        }
    }

    fn fault(&self, dialer_id: u128) -> Option<LinkFault> {
        let faulty = self.faulty.get()?;
        (faulty.index == self.index || faulty.id == dialer_id).then_some(faulty.fault)
    }
}
