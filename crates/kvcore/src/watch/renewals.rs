//! Asks leaders to keep retaining events.

use std::time::Duration;

use placement::{NodeId, PartitionId};

use super::events::{Probe, Retention};
use super::feed::Feed;
use super::{Feeds, Limits};
use crate::Time;

/// Maximum concurrent renewals.
const RENEWALS_MAX: usize = 64;
/// A renewal stops counting toward `RENEWALS_MAX` after this long, since its partition may have no
/// leader.
const RENEWAL_SLOT_TIME: Duration = Duration::from_millis(50);
/// The number of attempts that use the short timeout.
const QUICK_RENEWALS: u32 = 5;
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A renewal that the driver must route to a partition's leader.
#[derive(Clone, Copy, Debug)]
pub struct RenewalRequest {
    pub partition: PartitionId,
    pub timeout: Duration,
    /// Whether the driver must probe the partition's replicas if the renewal fails.
    pub needs_probe: bool,
    began: Time,
}

impl<E> Feeds<E> {
    /// Returns the renewals to send now, and whether others must wait for a slot.
    pub fn due_renewals(&mut self, now: Time, limits: Limits) -> (Vec<RenewalRequest>, bool) {
        let running = self.feeds.values().filter_map(|feed| feed.renewal.running_since);
        let slots_used = running.filter(|began| *began + RENEWAL_SLOT_TIME > now).count();

        let mut due = Vec::new();
        let mut has_more = false;
        for (&partition, feed) in self.feeds.iter_mut().filter(|(_, it)| it.is_renewal_due(now)) {
            if slots_used + due.len() >= RENEWALS_MAX && !feed.renewal.is_urgent {
                has_more = true;
                continue;
            }

            feed.renewal.running_since = Some(now);
            let timeout = match feed.renewal.failures < QUICK_RENEWALS {
                true => limits.quick_renewal,
                false => RENEWAL_TIMEOUT,
            };
            let needs_probe = !feed.is_started;
            due.push(RenewalRequest { partition, timeout, needs_probe, began: now });
        }
        (due, has_more)
    }

    pub fn renewed(
        &mut self,
        request: RenewalRequest,
        (retention, leader): (Retention, NodeId),
        now: Time,
        limits: Limits,
    ) {
        if let Some(feed) = self.renewing(request) {
            feed.renewed(retention, leader, now, limits);
        }
    }

    pub fn renewal_failed(
        &mut self,
        request: RenewalRequest,
        (error, probe): (E, Option<Probe>),
        now: Time,
    ) {
        let Some(feed) = self.renewing(request) else { return };
        feed.renewal_failed(error, now);

        // Start without retention only if there is no leader. A partition that is merely slow accepts
        // writes, and would not record their events.
        if let Some(probe) = probe.filter(|probe| !probe.has_leader) {
            feed.start_unavailable(probe.newest, now);
        }
    }

    /// Returns the feed if it is still waiting for this renewal. The feed may have been dropped and
    /// recreated.
    fn renewing(&mut self, request: RenewalRequest) -> Option<&mut Feed<E>> {
        let feed = self.feeds.get_mut(&request.partition)?;
        (feed.renewal.running_since == Some(request.began)).then_some(feed)
    }
}
