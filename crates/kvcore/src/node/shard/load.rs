//! Tells whether clients keep a shard busy, so that background work can use idle capacity without
//! competing with them.

use std::time::Duration;

use crate::time::Time;

/// A node is busy from this many requests per tick on, which is 500 a second by default.
pub(super) const BUSY_REQUESTS_PER_TICK: usize = 50;
/// A shard stays busy for this long, because the background work itself may stall its clients.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// The recent client requests of one shard.
#[derive(Debug, Default)]
pub(in crate::node) struct ClientLoad {
    requests_since_tick: usize,
    busy_until: Time,
}

impl ClientLoad {
    pub fn note_request(&mut self) {
        self.requests_since_tick += 1;
    }

    /// Ends a tick's count. `busy_requests` is this shard's share of [`BUSY_REQUESTS_PER_TICK`].
    pub(super) fn tick(&mut self, busy_requests: usize, now: Time) {
        if std::mem::take(&mut self.requests_since_tick) >= busy_requests {
            self.busy_until = now + BUSY_FOR;
        }
    }

    pub fn is_busy(&self, now: Time) -> bool {
        now < self.busy_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tick_with(load: &mut ClientLoad, requests: usize, now: Time) {
        (0..requests).for_each(|_| load.note_request());
        load.tick(BUSY_REQUESTS_PER_TICK, now);
    }

    #[test]
    fn a_trickle_of_requests_never_makes_a_shard_busy() {
        let mut load = ClientLoad::default();
        for tick in 0..100 {
            let now = Time::ZERO + Duration::from_millis(100) * tick;
            tick_with(&mut load, BUSY_REQUESTS_PER_TICK - 1, now);
            assert!(!load.is_busy(now));
        }
    }

    #[test]
    fn a_shard_stays_busy_through_a_short_stall_of_its_clients() {
        let mut load = ClientLoad::default();
        tick_with(&mut load, BUSY_REQUESTS_PER_TICK, Time::ZERO);

        let stalled = Time::ZERO + BUSY_FOR / 2;
        tick_with(&mut load, 0, stalled);
        assert!(load.is_busy(stalled));
        assert!(!load.is_busy(Time::ZERO + BUSY_FOR));
    }
}
