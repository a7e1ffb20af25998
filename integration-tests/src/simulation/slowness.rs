//! Slow nodes, and the measurements that their drivers would take.

use std::time::Duration;

use kvcore::Event;
use kvcore::health::{Measurements, Stall};

use super::profile::{MILLIS, SECONDS};
use super::world::World;

/// The delays that a node adds to the profile's, in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slowness {
    pub sync: u64,
    /// For each message to or from the node.
    pub link: u64,
    /// For each prefetch and each digest.
    pub read: u64,
}

impl World {
    /// Delivers one second's measurements.
    pub(super) fn measure_health(&mut self, number: usize) {
        let Slowness { sync, read, link: _ } = self.nodes[number].slowness;
        let latency = |nanos| Some(Duration::from_nanos(MILLIS + nanos));
        let measured =
            Measurements { sync: latency(sync), read: latency(read), ..Measurements::default() };
        self.deliver(number, Event::Measured(measured));
        self.deliver(number, Event::Stalled((read >= SECONDS).then_some(Stall::Reads)));
    }

    /// Slows a node down, and cures another. Runs are short, so the node has enough samples immediately.
    pub(super) fn slow_down(&mut self, number: usize) {
        let cured = self.rng.index(self.nodes.len());
        let delay = self.rng.within(&(30 * MILLIS..120 * MILLIS));
        self.nodes[cured].slowness = Slowness::default();
        let slowness = &mut self.nodes[number].slowness;
        *[&mut slowness.sync, &mut slowness.link, &mut slowness.read][self.rng.index(3)] = delay;
        (0..8).for_each(|_| self.measure_health(number));
    }
}
