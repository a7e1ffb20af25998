//! Chooses among the addresses of one name. A hung node still accepts connections, so dialing alone
//! would never leave it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// What a client has learned about the addresses of a name.
#[derive(Debug, Default)]
pub(super) struct AddressOrder {
    /// The address of the newest connection.
    pub current: Option<SocketAddr>,
    silent_at: HashMap<SocketAddr, Instant>,
}

impl AddressOrder {
    /// Marks the current address as silent, unless it has not had `timeout` to respond yet.
    pub fn note_silence(&mut self, timeout: Duration, now: Instant) {
        if self.silent_at.values().all(|at| now - *at >= timeout) {
            self.silent_at.extend(self.current.map(|it| (it, now)));
        }
    }

    /// Moves the addresses that were silent to the end.
    pub fn sort(&mut self, addresses: &mut [SocketAddr]) {
        self.silent_at.retain(|it, _| addresses.contains(it));
        addresses.sort_by_key(|it| self.silent_at.get(it));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_gets_time_to_respond_before_the_next_is_tried() {
        let mut order = AddressOrder::default();
        let start = Instant::now();
        let dial = |millis| {
            let mut addresses = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            order.note_silence(Duration::from_secs(1), start + Duration::from_millis(millis));
            order.sort(&mut addresses);
            order.current.insert(addresses[0]).port()
        };
        assert_eq!([0, 1000, 1001, 2000, 3000].map(dial), [1, 2, 2, 3, 1]);
    }
}
