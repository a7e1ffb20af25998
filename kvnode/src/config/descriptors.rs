//! Divides the file descriptor limit, so that clients cannot use up the descriptors that the store
//! needs.

use super::Config;

/// Maximum number of file descriptors per consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DescriptorShares {
    /// Table files that the store keeps open.
    pub store: u16,
    /// Connections on each client port.
    pub clients_per_port: usize,
    /// Peers, snapshot transfers, the store's other files, and connections that are being rejected.
    pub peers_and_other: u64,
}

impl Config {
    /// Keeps a quarter of the limit for peers and other files. The store gets at most half, and
    /// clients get the rest.
    #[must_use]
    pub fn descriptor_shares(&self, limit: u64) -> DescriptorShares {
        let store = self.open_files_max.min(u16::try_from(limit / 2).unwrap_or(u16::MAX)).max(1);
        let ports = 1 + u64::from(self.redis_addr.is_some());
        let left = limit.saturating_sub(store.into());
        let per_port = left.saturating_sub(limit / 4) / ports;
        let clients_per_port =
            self.connections_max.min(usize::try_from(per_port).unwrap_or(usize::MAX)).max(1);
        let peers_and_other = left.saturating_sub(clients_per_port as u64 * ports);
        DescriptorShares { store, clients_per_port, peers_and_other }
    }
}
