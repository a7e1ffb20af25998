//! A network that loses and delays packets between real nodes, without a word to either end.
//!
//! Each node has a network namespace, a [`Host`], whose nftables act on packets as they arrive: a sender would be told of
//! those that cannot leave. Clients reach all nodes at all times.

mod detour;
mod host;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use detour::{Detour, ENTRANCE};
pub use host::Host;

/// Whether this process runs under `scripts/own-network`, where each node is given a host.
pub fn is_own() -> bool {
    std::env::var_os("RINGKV_OWN_NETWORK").is_some()
}

/// Which packets are lost.
#[derive(Clone, Copy, Debug)]
pub enum Packets {
    /// All.
    All,
    /// Those of connections that the sender has dialled.
    Dialled,
    /// So many in a hundred.
    Percent(u8),
}

/// What is wrong with the network.
#[derive(Debug, Default)]
#[must_use = "it lasts until it is healed"]
pub struct Outage {
    hosts: BTreeMap<Ipv4Addr, Host>,
    detours: Vec<Detour>,
}

impl Outage {
    /// All packets between two sets of hosts are lost.
    pub fn cut(one: &[Host], other: &[Host]) -> anyhow::Result<Self> {
        Self::default().lose(one, other, Packets::All)?.lose(other, one, Packets::All)
    }

    /// Packets from some hosts to others are lost.
    pub fn lose(mut self, from: &[Host], to: &[Host], packets: Packets) -> anyhow::Result<Self> {
        for host in to {
            let which = match packets {
                Packets::All => String::new(),
                Packets::Dialled => format!("tcp dport {}", host.peer_port),
                Packets::Percent(percent) => format!("numgen random mod 100 < {percent}"),
            };
            self.add_rule(from, host, &format!("{which} counter drop"))?;
        }
        Ok(self)
    }

    /// Packets from some hosts to others are about so late.
    pub async fn delay(mut self, from: &[Host], to: &[Host], by: Duration) -> anyhow::Result<Self> {
        for host in to {
            self.detours.push(Detour::open(host, by).await?);
            self.add_rule(from, host, &format!("counter fwd to {ENTRANCE}"))?;
        }
        Ok(self)
    }

    /// Ends it. Returns how many packets it has met.
    pub fn heal(self) -> anyhow::Result<u64> {
        let mut met = 0;
        for host in self.hosts.values() {
            let rules = host.nft("list table netdev outage")?;
            host.nft("delete table netdev outage")?;
            let counters = rules.split("counter packets ").skip(1);
            met += counters.filter_map(|it| it.split(' ').next()?.parse::<u64>().ok()).sum::<u64>();
        }
        Ok(met)
    }

    fn add_rule(&mut self, from: &[Host], to: &Host, rule: &str) -> anyhow::Result<()> {
        if self.hosts.insert(to.address, to.clone()).is_none() {
            to.nft(
                "add table netdev outage
                 add chain netdev outage arrival { type filter hook ingress device eth0 priority 0; }",
            )?;
        }
        let senders: Vec<String> = from.iter().map(|host| host.address.to_string()).collect();
        let senders = senders.join(", ");
        to.nft(&format!("add rule netdev outage arrival ip saddr {{ {senders} }} {rule}")).map(drop)
    }
}
