//! Checks TTLs against the simulator's true time.

use kvcore::partition::Lifetime;

use super::oracle::{AppliedWrite, Expiry, TimeChange};
use crate::checker::versioned::NEVER;
use crate::simulation::node::EPOCH_MS;
use crate::simulation::profile::MILLIS;
use crate::simulation::report::Violation;
use crate::simulation::wall_clocks::ClockFaults;
use crate::simulation::world::World;

/// The tolerance for expiry times, in either direction. Simulated clocks drift by up to 6%, and a
/// node's last clock reading still counts after ten seconds of silence.
const CLOCK_ERROR_MS: u64 = 1200;

impl World {
    /// I24: no wall clock and no minority of paused machines ends a TTL early. The exception is a forward
    /// change of the wall clocks during a stop of all nodes, beyond the error that the cluster had detected.
    ///
    /// Returns the simulated times between which the value must expire.
    pub(super) fn i24_ttl_lasts(
        &self,
        key: usize,
        write: &AppliedWrite,
        expiry: &Expiry,
    ) -> Result<(u64, u64), Violation> {
        let ttl_ms = expiry.at_ms - expiry.set_at_ms;
        let setters = self.requests.iter().filter(|it| {
            it.key == key && it.lifetime == Lifetime::Millis(ttl_ms) && it.invoked <= expiry.set_at
        });
        let Some(invoked) = setters.map(|request| request.invoked).min() else {
            return Err(Violation::new(
                "I24",
                format!("nobody has requested the TTL of {write:?}"),
            ));
        };
        self.wall_time_is_right(invoked, expiry)?;

        let drift = self.setup.profile.drift_per_mille;
        let shortest = ttl_ms * MILLIS * 1000 / (1000 + drift);
        let longest = ttl_ms * MILLIS * 1000 / (1000 - drift);
        let earliest = (invoked + shortest).saturating_sub(CLOCK_ERROR_MS * MILLIS);
        let latest = expiry.set_at + longest + CLOCK_ERROR_MS * MILLIS;

        let ended = expiry.reached_at.unwrap_or(self.now);
        let changes = &self.oracle.times(expiry.group).changes[expiry.earlier_time_changes..];
        let changes = &changes[..changes.partition_point(|change| change.at <= ended)];
        let may_have_stopped = self.wall_clocks.may_have_stopped(invoked, ended);
        let is_gap = |change: &&TimeChange| may_have_stopped && change.from != change.to;
        let has_gap = changes.iter().any(|change| is_gap(&change));

        let excess_ms = changes.iter().filter(is_gap).map(|it| self.mistaken_for_downtime_ms(it));
        let excess = excess_ms.fold(0, u64::saturating_add).saturating_mul(MILLIS);
        let earliest = earliest.saturating_sub(excess);
        if let Some(reached_at) = expiry.reached_at.filter(|at| *at < earliest) {
            let lasted_ms = (reached_at - invoked) / MILLIS;
            let details = format!("a TTL of {ttl_ms} ms ended after {lasted_ms} ms: {write:?}");
            return Err(Violation::new("I24", details));
        }

        // A leader reads by its new timeline even if it never commits an entry with it.
        let has_unlogged_gap =
            may_have_stopped && self.wall_clocks.has_new_timeline(expiry.set_at, ended);
        let may_have_wrong_clock = self.wall_clocks.faults != ClockFaults::OneWrong
            || self.nodes.iter().any(|node| node.wall_error_ms != 0);
        let may_be_extended = (has_gap || has_unlogged_gap) && may_have_wrong_clock;

        // A leader that has missed a pause judges by its own time until it hears from its peers.
        let missed: u64 = self.nodes.iter().map(|it| it.clock.missed_within(0..ended)).sum();
        let skipped_ms: u64 = changes.iter().map(|change| change.skipped_ms).sum();
        let latest = latest + missed + skipped_ms * MILLIS;
        Ok((earliest, if may_be_extended { NEVER } else { latest }))
    }

    /// Returns how far the wall clocks have moved forward between two timelines, other than by the downtime
    /// and by the correction of a detected error.
    fn mistaken_for_downtime_ms(&self, change: &TimeChange) -> u64 {
        if self.wall_clocks.faults == ClockFaults::OneWrong {
            return 0;
        }
        let forward_ms = self.wall_clocks.forward_change_ms(change.from, change.to);
        forward_ms.saturating_sub(change.detected_error_ms)
    }

    /// Checks that one wrong clock does not change the expiry times that clients see.
    fn wall_time_is_right(&self, invoked: u64, expiry: &Expiry) -> Result<(), Violation> {
        let from_ms = EPOCH_MS + invoked / MILLIS - CLOCK_ERROR_MS;
        let to_ms = EPOCH_MS + expiry.set_at / MILLIS + CLOCK_ERROR_MS;
        let is_right = (from_ms..=to_ms).contains(&expiry.set_at_wall_ms);
        if is_right || self.wall_clocks.faults != ClockFaults::OneWrong {
            return Ok(());
        }
        let details = format!("the wall time is not from {from_ms} to {to_ms}: {expiry:?}");
        Err(Violation::new("expiry", details))
    }
}
