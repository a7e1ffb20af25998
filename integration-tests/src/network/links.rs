//! Proxies in front of the nodes' peer ports. They cut or slow all links of one node, and need no
//! root privileges.

use std::time::Duration;

use anyhow::Context;
use kvapi::InitRequest;
use test_faults::proxy::{Connections, LinkFault, Proxy};

use crate::cluster::Cluster;
use crate::cluster::ports::{self, Reservation};

/// Offset of the sender's node ID in a frame header. See `kvnode/src/transport/frame.rs`.
const NODE_ID_OFFSET: usize = 24;

/// One proxy for each node. They run until this is dropped.
#[derive(Debug)]
pub struct Links {
    // Declared before `ports`, so that a port is closed before its reservation ends.
    proxies: Vec<Proxy>,
    ports: Vec<Reservation>,
}

impl Links {
    pub fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut links = Self { proxies: Vec::new(), ports: Vec::new() };

        for node in cluster.nodes() {
            let port = ports::reserve()?;
            let target = node.peer_address().parse()?;
            links.proxies.push(Proxy::start_to(port.port(), target, Duration::ZERO)?);
            links.ports.push(port);
        }
        Ok(links)
    }

    /// Restarts the empty nodes behind new proxies, and bootstraps the cluster. The cluster must
    /// not be secure, because the proxies read frame headers.
    pub async fn bootstrap(cluster: &mut Cluster) -> anyhow::Result<Self> {
        let links = Self::start(cluster)?;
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
    /// The fault replaces any earlier fault.
    pub async fn impair(
        &self,
        cluster: &Cluster,
        index: usize,
        fault: LinkFault,
    ) -> anyhow::Result<()> {
        let id = cluster.info(index).await?.id.as_u128();
        let bytes = id.to_le_bytes().to_vec();
        let from_node = Connections::WithGreeting { offset: NODE_ID_OFFSET, bytes };

        for (target, proxy) in self.proxies.iter().enumerate() {
            let connections = if target == index { Connections::All } else { from_node.clone() };
            proxy.impair(fault, connections);
        }
        Ok(())
    }

    /// Ends the fault. A connection that has lost data stays dead.
    pub fn heal(&self) {
        self.proxies.iter().for_each(Proxy::heal);
    }
}
