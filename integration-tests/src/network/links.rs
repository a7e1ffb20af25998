//! Proxies in front of the nodes' peer ports. They cut or slow all links of one node, and need no
//! root privileges.

use std::io;
use std::time::Duration;

use anyhow::{Context, ensure};
use kvapi::InitRequest;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::cluster::ports::{self, Reservation};
use crate::wait::hold;

/// Offset of the sender's node ID in a frame header. See `kvnode/src/transport/frame.rs`.
const NODE_ID_OFFSET: usize = 24;
/// A slow connection passes one chunk after each delay: at most 640 KiB per second.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNK_DELAY: Duration = Duration::from_millis(100);

/// A fault on all links of a node, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// All data is lost, and connections stay open.
    Cut,
    /// No data passes until the fault is healed. Then all of it arrives, as when TCP retransmits
    /// after an outage.
    Blocked,
    /// Data is delayed, and the bandwidth is low.
    Slow,
}

#[derive(Clone, Copy, Debug)]
struct FaultyNode {
    index: usize,
    id: u128,
    fault: LinkFault,
}

/// One proxy for each node. They run until this is dropped.
#[derive(Debug)]
pub struct Links {
    ports: Vec<Reservation>,
    faulty: watch::Sender<Option<FaultyNode>>,
    _proxies: JoinSet<()>,
}

impl Links {
    pub async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let faulty = watch::Sender::new(None);
        let (mut reserved, mut proxies) = (Vec::new(), JoinSet::new());
        for (index, node) in cluster.nodes().iter().enumerate() {
            let port = ports::reserve()?;
            let listener = TcpListener::bind(port.address()).await?;
            reserved.push(port);
            let proxy = Proxy { index, address: node.peer_address(), faulty: faulty.subscribe() };
            proxies.spawn(proxy.serve(listener));
        }
        Ok(Self { ports: reserved, faulty, _proxies: proxies })
    }

    /// Restarts the empty nodes behind new proxies, and bootstraps the cluster. The cluster must
    /// not be secure, because the proxies read frame headers.
    pub async fn bootstrap(cluster: &mut Cluster) -> anyhow::Result<Self> {
        let links = Self::start(cluster).await?;
        let peers = links.addresses();
        for (node, peer) in peers.iter().enumerate() {
            let seeds: Vec<String> = peers.iter().filter(|it| *it != peer).cloned().collect();
            cluster.node(node).kill()?;
            cluster.set_seeds(node, &seeds);
            cluster.set_own_arguments(node, &["--advertise-peer-addr", peer]);
            cluster.node(node).start()?;
        }
        for node in cluster.running() {
            cluster.wait_status(node, "/livez", 200).await?;
        }
        let request = InitRequest { partitions: cluster.partitions(), ..InitRequest::new(peers) };
        cluster.client().init(&request).await.context("cannot bootstrap the cluster")?;
        cluster.wait_ready().await?;
        Ok(links)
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
        let before = self.faulty.send_replace(Some(FaultyNode { index, id, fault }));
        ensure!(before.is_none(), "a node is already impaired");
        Ok(())
    }

    /// Ends the fault. A connection that has lost data stays dead.
    pub fn heal(&self) {
        self.faulty.send_replace(None);
    }
}

/// The proxy in front of one node.
#[derive(Clone)]
struct Proxy {
    index: usize,
    address: String,
    faulty: watch::Receiver<Option<FaultyNode>>,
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
            let fault = self.fault(*self.faulty.borrow(), dialer_id);
            match fault {
                Some(LinkFault::Cut) => {
                    return tokio::io::copy(&mut from, &mut tokio::io::sink()).await.map(drop);
                }
                Some(LinkFault::Blocked) => {
                    let mut faulty = self.faulty.clone();
                    let healed = faulty.wait_for(|it| self.fault(*it, dialer_id) != fault);
                    healed.await.map(drop).map_err(io::Error::other)?;
                }
                Some(LinkFault::Slow) => hold(CHUNK_DELAY).await,
                None => {}
            }
            to.write_all(&chunk[..length]).await?;
        }
    }

    fn fault(&self, faulty: Option<FaultyNode>, dialer_id: u128) -> Option<LinkFault> {
        let faulty = faulty?;
        (faulty.index == self.index || faulty.id == dialer_id).then_some(faulty.fault)
    }
}
