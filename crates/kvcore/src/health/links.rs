//! Separates the delay of a node's own network from the distance to its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use crate::time::Time;

/// A longer round trip counts as distance once it has lasted this long.
const BASELINE_AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// A round trip that is this close to the baseline confirms it.
const BASELINE_TOLERANCE: Duration = Duration::from_millis(5);

/// The link to a live peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link {
    pub peer: NodeId,
    pub round_trip: Duration,
    pub is_within_zone: bool,
}

/// The shortest round trip to each peer, and when it was last confirmed.
#[derive(Debug, Default)]
pub(crate) struct LinkMonitor(BTreeMap<NodeId, (Duration, Time)>);

impl LinkMonitor {
    /// Returns the delay that all links have in common. A single link does not show which end is slow.
    pub fn common_delay(&mut self, links: &[Link], now: Time) -> Option<Duration> {
        self.0.retain(|_, (_, confirmed)| now.since(*confirmed) < BASELINE_AGE_MAX);
        let excess = |link: &Link| {
            let baseline = self.0.entry(link.peer).or_insert((link.round_trip, now));
            if link.round_trip <= baseline.0 + BASELINE_TOLERANCE {
                *baseline = (baseline.0.min(link.round_trip), now);
            }
            link.round_trip - baseline.0
        };
        let excess = links.iter().map(excess).min()?;
        // There is no distance within a zone, so this also finds a node that was slow from its start.
        if links.iter().filter(|it| it.is_within_zone).count() >= 2 {
            return links.iter().map(|it| it.round_trip).min();
        }
        (links.len() >= 2 || excess <= BASELINE_TOLERANCE).then_some(excess)
    }
}
