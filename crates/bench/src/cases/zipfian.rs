//! The part `zipfian`: commands and transactions that contend for popular keys.
//!
//! Each case runs on three nodes with 256 partitions. `--case` selects cases, and `--quick`
//! shortens the loads. The part needs a C compiler, but no root privileges.
//!
//! - `cache`: 20 Redis clients send only `MGET`; then 80% `MGET`, 15% `MSET` and 5% `DEL`; then
//!   that mix with ten keys. Three paced clients send `GET`, and four send `SET`. The baseline is
//!   `--redis-cross-tag split`.
//! - `cache-zones`: the same, with 5 ms between zones.
//! - `many-readers`: 200 clients send `MGET` before, during and after four paced clients send
//!   `SET`. The rate 7 to 10 s after the writes is compared with the rate before them. It also runs
//!   with 5 ms between zones.
//! - `wide`: one `/v1/txn` reads or writes 1,000 keys, while four paced clients transfer between
//!   uniformly chosen pairs of them. The baseline is the write without transfers. It also runs with
//!   5 ms between zones, and with 20 ms syncs.
//! - `transfers`: 16 clients transfer between pairs of 1,000 zipfian accounts, with `transact` and with
//!   bounded increments in turn. It also runs with 5 ms between zones.
//!
//! A Redis command on several keys draws 100 of 5,000 keys from a Zipf distribution with exponent
//! 0.99, and drops duplicates. Values have 100 bytes. A paced client pauses for 10 ms after each
//! response. No request is retried. Rates count only successful requests, and latencies include
//! failed requests.
//!
//! Between zones, proxies delay the nodes' traffic by 5 ms in each direction, so a round trip takes
//! 10 ms. Client connections are not delayed.
//!
//! This file has the clusters that the cases share, and [`clients`] runs their loads.

pub mod cache;
mod clients;
pub mod transfers;
pub mod wide;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use test_faults::proxy::Proxy;

use super::shim::Shim;
use super::{Run, cpu};
use crate::cluster::{Cluster, ClusterConfig};

/// One-way delay between nodes, each of which has its own zone.
const ZONE_DELAY: Duration = Duration::from_millis(5);
const NEAR_ZONE_DELAY: Duration = Duration::from_millis(1);
const FAR_ZONE_DELAY: Duration = Duration::from_millis(30);
const SYNC_DELAY: Duration = Duration::from_millis(20);
/// The nodes' client ports, relative to the first. `kvctl dev up` chooses them.
const NODE_OFFSETS: [u16; 3] = [0, 10, 20];
/// A node's other ports, relative to its client port.
const PEER_OFFSET: u16 = 1;
const REDIS_OFFSET: u16 = 2;
const PROXY_OFFSET: u16 = 3;

/// The latency that is added to a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Delay {
    None,
    NearZones,
    Zones,
    FarZones,
    Syncs,
}

impl Delay {
    /// Returns the one-way delay between nodes.
    fn between_zones(self) -> Option<Duration> {
        match self {
            Self::None | Self::Syncs => None,
            Self::NearZones => Some(NEAR_ZONE_DELAY),
            Self::Zones => Some(ZONE_DELAY),
            Self::FarZones => Some(FAR_ZONE_DELAY),
        }
    }

    pub fn name(self) -> String {
        match self {
            Self::None => "no delay".to_owned(),
            Self::NearZones => format!("{} ms between zones", NEAR_ZONE_DELAY.as_millis()),
            Self::Zones => format!("{} ms between zones", ZONE_DELAY.as_millis()),
            Self::FarZones => format!("{} ms between zones", FAR_ZONE_DELAY.as_millis()),
            Self::Syncs => format!("{} ms syncs", SYNC_DELAY.as_millis()),
        }
    }
}

/// A cluster that serves the Redis protocol, and what delays it.
pub struct Setup {
    pub cluster: Cluster,
    redis_ports: [u16; 3],
    _proxies: Vec<Proxy>,
    _shim: Shim,
}

impl Setup {
    /// Starts a cluster. Clusters that run at the same time need different indexes.
    pub fn start(run: &Run, index: u16, delay: Delay, node_arguments: &[&str]) -> Result<Self> {
        Self::of(run, &run.session.config.binaries, index, delay, node_arguments)
    }

    /// Like [`Setup::start`], with the binaries in a directory.
    pub fn of(
        run: &Run,
        binaries: &Path,
        index: u16,
        delay: Delay,
        node_arguments: &[&str],
    ) -> Result<Self> {
        let config = ClusterConfig { binaries: binaries.to_owned(), ..run.session.config.clone() };
        let (port, dir) = (config.port + 100 * index, config.dir.join(format!("zipfian-{index}")));
        let ports = |offset: u16| NODE_OFFSETS.map(|node| port + node + offset);
        std::fs::create_dir_all(&dir)?;
        let (shim, mut proxies) = (Shim::build(&dir)?, Vec::new());
        if let Some(delay) = delay.between_zones() {
            for (proxy, peer) in ports(PROXY_OFFSET).into_iter().zip(ports(PEER_OFFSET)) {
                proxies.push(Proxy::start(proxy, peer, delay)?);
            }
            shim.redirect(ports(PEER_OFFSET), ports(PROXY_OFFSET))?;
        }
        let config = ClusterConfig { port, dir, environment: shim.environment(), ..config };
        let arguments = [&["--partitions", "256", "--redis", "--"], node_arguments].concat();
        let cluster = cpu::start(&config, "ringkv", &arguments)?;
        match delay {
            Delay::None => {}
            Delay::NearZones | Delay::Zones | Delay::FarZones => {
                ensure!(proxies.iter().any(Proxy::is_used), "no link is delayed")
            }
            Delay::Syncs => shim.delay_syncs(SYNC_DELAY)?,
        }
        Ok(Self { cluster, redis_ports: ports(REDIS_OFFSET), _proxies: proxies, _shim: shim })
    }
}
