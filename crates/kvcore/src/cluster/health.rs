//! The failure detector of group 0's leader.
//!
//! Missed heartbeats make a node suspect, then down. Each time a node flaps, it needs more
//! consecutive heartbeats to count as up again.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;

use super::state::Health;
use crate::time::Time;

/// The initial number of consecutive heartbeats that mark a node as up again. It doubles with each
/// flap.
const RECOVERY_BEATS: u32 = 2;
/// The most consecutive heartbeats required of a flapping node.
const RECOVERY_BEATS_MAX: u32 = 64;
/// A node's flap penalty is reset after it has been up for this long.
const FLAP_RESET_AFTER: Duration = Duration::from_secs(300);

/// The thresholds of the failure detector.
#[derive(Clone, Copy, Debug)]
pub struct HealthSettings {
    /// The heartbeat interval.
    pub interval: Duration,
    /// Missed heartbeats after which a node is suspect.
    pub suspect_misses: u32,
    /// Missed heartbeats after which a node is down.
    pub down_misses: u32,
}

/// Derives the health of nodes from their heartbeats.
///
/// A monitor lasts for one term of group 0's leader. A new leader starts a new monitor, which
/// counts missed heartbeats from zero.
#[derive(Debug)]
pub struct HealthMonitor {
    pub settings: HealthSettings,
    nodes: BTreeMap<NodeId, Heartbeats>,
}

#[derive(Debug)]
struct Heartbeats {
    last_beat: Time,
    beats_in_row: u32,
    beats_needed: u32,
    up_since: Time,
}

impl HealthMonitor {
    #[must_use]
    pub fn new(settings: HealthSettings) -> Self {
        Self { settings, nodes: BTreeMap::new() }
    }

    /// Records a heartbeat. A heartbeat that reports a stalled disk counts as missed.
    pub fn record_heartbeat(&mut self, node: NodeId, disk_ok: bool, now: Time) {
        let missed_after = self.settings.interval * 2;
        let heartbeats = self.nodes.entry(node).or_insert_with(|| Heartbeats::new(now));
        if !disk_ok {
            heartbeats.beats_in_row = 0;
            return;
        }
        if now.since(heartbeats.last_beat) > missed_after {
            heartbeats.beats_in_row = 0;
        }
        heartbeats.beats_in_row = heartbeats.beats_in_row.saturating_add(1);
        heartbeats.last_beat = now;
    }

    /// Returns the nodes whose health differs from `recorded`, each with its new health.
    pub fn evaluate(
        &mut self,
        recorded: impl Iterator<Item = (NodeId, Health)>,
        now: Time,
    ) -> Vec<(NodeId, Health)> {
        let settings = self.settings;
        let mut changes = Vec::new();
        for (node, previous) in recorded {
            let heartbeats = self.nodes.entry(node).or_insert_with(|| Heartbeats::new(now));
            let current = heartbeats.evaluate(previous, settings, now);
            if current != previous {
                changes.push((node, current));
            }
        }
        changes
    }
}

impl Heartbeats {
    fn new(now: Time) -> Self {
        Self { last_beat: now, beats_in_row: 0, beats_needed: RECOVERY_BEATS, up_since: now }
    }

    fn evaluate(&mut self, previous: Health, settings: HealthSettings, now: Time) -> Health {
        let silence = now.since(self.last_beat);
        let overdue = if silence >= settings.interval * settings.down_misses {
            Some(Health::Down)
        } else if silence >= settings.interval * settings.suspect_misses {
            Some(Health::Suspect)
        } else {
            None
        };
        match (previous, overdue) {
            (Health::Up, Some(worse)) => {
                if now.since(self.up_since) >= FLAP_RESET_AFTER {
                    self.beats_needed = RECOVERY_BEATS;
                } else {
                    self.beats_needed = (self.beats_needed * 2).min(RECOVERY_BEATS_MAX);
                }
                worse
            }
            (Health::Suspect, Some(Health::Down)) => Health::Down,
            (Health::Suspect | Health::Down, None) if self.beats_in_row >= self.beats_needed => {
                self.up_since = now;
                Health::Up
            }
            // A node that sends heartbeats must not be evicted, however often it has flapped.
            (Health::Down, None) if self.beats_in_row > 0 => Health::Suspect,
            (Health::Up | Health::Suspect | Health::Down, _) => previous,
        }
    }
}
