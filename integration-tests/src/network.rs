//! Silently drops and delays packets between real nodes.
//!
//! Each node has a network namespace, a [`Host`]. Its nftables rules act on incoming packets,
//! because dropping outgoing packets would return an error to the sender. Clients can always reach
//! all nodes.
//!
//! Without the privileges for that, [`Links`] impairs whole connections through proxies.

mod delay_link;
mod host;
mod links;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use delay_link::{DelayLink, ENTRANCE};
pub use host::Host;
pub use links::Links;
pub use test_faults::proxy::LinkFault;

/// Returns whether this process runs under `scripts/own-network`, where each node gets its own
/// host.
pub fn has_own_network() -> bool {
    std::env::var_os("RINGKV_OWN_NETWORK").is_some()
}

/// The packets to drop.
#[derive(Clone, Copy, Debug)]
pub enum Packets {
    All,
    /// Packets of connections that the sender opened.
    Dialled,
    /// This percentage of all packets, chosen at random.
    Percent(u8),
}

/// A set of active network faults.
#[derive(Debug, Default)]
#[must_use = "the outage lasts until `heal` is called"]
pub struct Outage {
    hosts: BTreeMap<Ipv4Addr, Host>,
    delay_links: Vec<DelayLink>,
}

impl Outage {
    /// Drops all packets between two sets of hosts, in both directions.
    pub fn cut(one: &[Host], other: &[Host]) -> anyhow::Result<Self> {
        Self::default().drop_packets(one, other, Packets::All)?.drop_packets(
            other,
            one,
            Packets::All,
        )
    }

    /// Drops packets from the hosts `from` to the hosts `to`.
    pub fn drop_packets(
        mut self,
        from: &[Host],
        to: &[Host],
        packets: Packets,
    ) -> anyhow::Result<Self> {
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

    /// Delays packets from the hosts `from` to the hosts `to` by about `by`.
    pub async fn delay(mut self, from: &[Host], to: &[Host], by: Duration) -> anyhow::Result<Self> {
        for host in to {
            self.delay_links.push(DelayLink::open(host, by).await?);
            self.add_rule(from, host, &format!("counter fwd to {ENTRANCE}"))?;
        }
        Ok(self)
    }

    /// Removes the faults, and returns the number of packets that they affected.
    pub fn heal(self) -> anyhow::Result<u64> {
        let mut affected = 0;
        for host in self.hosts.values() {
            let rules = host.nft("list table netdev outage")?;
            host.nft("delete table netdev outage")?;
            let counters = rules.split("counter packets ").skip(1);
            affected +=
                counters.filter_map(|it| it.split(' ').next()?.parse::<u64>().ok()).sum::<u64>();
        }
        Ok(affected)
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
