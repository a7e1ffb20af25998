//! The errors of the nodes' wall clocks, and the moments at which the cluster may depend on them.

use std::collections::BTreeMap;

use kvcore::TimelineId;
use kvcore::message::PeerMessage;
use kvcore::stamp::TimelineTag;

use super::node::EPOCH_MS;
use super::profile::{MILLIS, SECONDS, Setup};
use super::rng::Rng;
use super::world::World;

const HOUR_MS: i64 = 3_600_000;
const ERRORS_MS: [i64; 6] = [5000, 20_000, HOUR_MS, HOUR_MS, 24 * HOUR_MS, 365 * 24 * HOUR_MS];
const RING_AGES_MS: [u64; 3] = [0, 7_200_000, 30 * 86_400_000];
/// A started node has learned the time after this many seconds in contact with others.
const LEARNING_SECONDS: u64 = 4;

/// How the wall clocks of a run go wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockFaults {
    /// At most one clock is wrong, by a constant hour. The cluster's wall time must stay right.
    OneWrong,
    /// Machines often boot with a wrong clock, which is corrected a few seconds later.
    LateCorrections,
    /// Any number of clocks step at any time, often to the same wrong time.
    Steps,
    /// A scripted test sets the clocks.
    Scripted,
}

impl ClockFaults {
    /// Runs without drift have right clocks.
    #[must_use]
    pub fn of(setup: &Setup) -> Self {
        if setup.profile.drift_per_mille == 0 {
            return Self::OneWrong;
        }
        [Self::OneWrong, Self::LateCorrections, Self::Steps][rng(setup, 1).index(3)]
    }

    /// Returns whether any clock may go wrong, and is then corrected.
    #[must_use]
    pub fn are_random(self) -> bool {
        matches!(self, Self::LateCorrections | Self::Steps)
    }
}

/// Returns how long before the run its first ring was activated.
#[must_use]
pub fn ring_age_ms(setup: &Setup) -> u64 {
    match ClockFaults::of(setup) {
        ClockFaults::OneWrong | ClockFaults::Scripted => 0,
        ClockFaults::LateCorrections | ClockFaults::Steps => RING_AGES_MS[rng(setup, 2).index(3)],
    }
}

/// Clocks have their own random numbers, so that they do not change a seed's other faults.
fn rng(setup: &Setup, stream: u64) -> Rng {
    Rng::new(setup.seed ^ (0xc10c << 40) ^ (stream << 56))
}

#[derive(Debug)]
pub struct WallClocks {
    pub faults: ClockFaults,
    rng: Rng,
    /// The error that several clocks share, as with a wrong time server.
    common_error_ms: i64,
    /// For each starting node, the seconds until it must have learned the time.
    learning_seconds: BTreeMap<usize, u64>,
    /// The times at which a starting node could reach no node that knew the time.
    stops: Vec<u64>,
    timelines: BTreeMap<TimelineId, AnnouncedTimeline>,
}

/// What heartbeats have shown of a timeline.
#[derive(Clone, Copy, Debug)]
struct AnnouncedTimeline {
    since: u64,
    /// The range of the errors that the cluster's wall time had on it.
    error_ms_min: i64,
    error_ms_max: i64,
}

impl WallClocks {
    #[must_use]
    pub fn new(setup: &Setup) -> Self {
        let mut rng = rng(setup, 0);
        Self {
            faults: ClockFaults::of(setup),
            common_error_ms: any_error_ms(&mut rng),
            rng,
            learning_seconds: BTreeMap::new(),
            stops: Vec::new(),
            timelines: BTreeMap::new(),
        }
    }

    /// Returns whether the cluster's time may have been lost between two simulated times.
    #[must_use]
    pub fn may_have_stopped(&self, from: u64, to: u64) -> bool {
        // Partitions take up a new time once they have a leader.
        const ELECTION: u64 = 10 * SECONDS;
        self.stops.iter().any(|at| from <= at + ELECTION && *at <= to.saturating_add(SECONDS))
    }

    /// Returns whether some node has started a timeline between two simulated times.
    #[must_use]
    pub fn has_new_timeline(&self, from: u64, to: u64) -> bool {
        self.timelines.values().any(|timeline| (from..=to).contains(&timeline.since))
    }

    /// Returns the most by which the error of the cluster's wall time has grown between two timelines.
    #[must_use]
    pub fn forward_change_ms(&self, from: TimelineId, to: TimelineId) -> u64 {
        let change_ms = self.timelines[&to].error_ms_max - self.timelines[&from].error_ms_min;
        change_ms.max(0).unsigned_abs()
    }

    fn draw_error_ms(&mut self) -> i64 {
        if self.rng.chance(500) { self.common_error_ms } else { any_error_ms(&mut self.rng) }
    }
}

fn any_error_ms(rng: &mut Rng) -> i64 {
    let error_ms = ERRORS_MS[rng.index(ERRORS_MS.len())];
    if rng.chance(500) { error_ms } else { -error_ms }
}

impl World {
    /// Records the timeline in a node's heartbeat.
    pub(super) fn note_timeline(&mut self, number: usize, message: &PeerMessage) {
        let PeerMessage::Heartbeat(heartbeat) = message else { return };
        if let Some(sample) = heartbeat.clock.timeline {
            self.record_timeline(number, sample.id);
        }
    }

    /// Records the timeline of a cluster's only node, which sends no heartbeats.
    pub(super) fn note_unannounced_timeline(&mut self, number: usize) {
        let node = &self.nodes[number];
        let Some(process) = &node.process else { return };
        if process.core.view().is_none_or(|view| view.nodes.len() > 1) {
            return;
        }
        let Some(time) = process.clock.timeline.read(node.clock.local(self.now)) else { return };

        // The clock shows only a tag of the timeline's ID.
        let bases = process.core.summaries().into_iter().filter_map(|it| it.state.time_base);
        let mut timelines = bases.map(|base| base.timeline);
        if let Some(id) = timelines.find(|id| TimelineTag::of(*id) == time.timeline) {
            self.record_timeline(number, id);
        }
    }

    /// Records that a node is on a timeline, and the error of its wall time.
    fn record_timeline(&mut self, number: usize, id: TimelineId) {
        let node = &self.nodes[number];
        let Some(process) = &node.process else { return };
        let wall_ms = process.clock.unix_ms(node.clock.local(self.now));
        let error_ms = wall_ms.cast_signed() - (EPOCH_MS + self.now / MILLIS).cast_signed();

        let first =
            AnnouncedTimeline { since: self.now, error_ms_min: error_ms, error_ms_max: error_ms };
        let timeline = self.wall_clocks.timelines.entry(id).or_insert(first);
        timeline.error_ms_min = timeline.error_ms_min.min(error_ms);
        timeline.error_ms_max = timeline.error_ms_max.max(error_ms);
    }

    /// Returns whether all nodes have restarted, and their wall clocks may all be wrong.
    pub(super) fn is_time_lost(&self) -> bool {
        let clocks = &self.wall_clocks;
        let knows_time = |number: usize| {
            self.nodes[number].process.is_some() && !clocks.learning_seconds.contains_key(&number)
        };
        clocks.faults != ClockFaults::OneWrong && !(0..self.nodes.len()).any(knows_time)
    }

    /// Sets the wall clock of a machine that boots.
    pub(super) fn boot_wall_clock(&mut self, number: usize) {
        let clocks = &mut self.wall_clocks;
        clocks.learning_seconds.insert(number, LEARNING_SECONDS);
        if clocks.faults.are_random() && !self.is_healing && clocks.rng.chance(600) {
            self.nodes[number].wall_error_ms = clocks.draw_error_ms();
            self.counters.wrong_boots += 1;
        }
    }

    /// Steps or corrects a node's wall clock at random. Runs once a second.
    pub(super) fn disturb_wall_clock(&mut self, number: usize) {
        self.note_contact(number);

        let clocks = &mut self.wall_clocks;
        let error_ms = match clocks.faults {
            ClockFaults::OneWrong | ClockFaults::Scripted => return,
            _ if self.is_healing || clocks.rng.chance(200) => 0,
            ClockFaults::Steps if clocks.rng.chance(300) => clocks.draw_error_ms(),
            ClockFaults::Steps | ClockFaults::LateCorrections => return,
        };
        let before_ms = std::mem::replace(&mut self.nodes[number].wall_error_ms, error_ms);
        self.counters.clock_steps += u64::from(before_ms != error_ms);
    }

    /// Records whether a starting node can learn the time from a peer.
    fn note_contact(&mut self, number: usize) {
        let Some(&seconds) = self.wall_clocks.learning_seconds.get(&number) else { return };
        let is_reachable = |peer: &usize| {
            let is_cut = |from, to| self.network.is_cut(from, to, self.now);
            let node = &self.nodes[*peer];
            let is_cut = is_cut(number, *peer) || is_cut(*peer, number);
            *peer != number && node.is_running() && !node.lost && !is_cut
        };
        let peers: Vec<usize> = (0..self.nodes.len()).filter(is_reachable).collect();

        let clocks = &mut self.wall_clocks;
        if peers.iter().all(|peer| clocks.learning_seconds.contains_key(peer)) {
            clocks.stops.push(self.now);
        }
        match seconds - u64::from(!peers.is_empty()) {
            0 => clocks.learning_seconds.remove(&number),
            left => clocks.learning_seconds.insert(number, left),
        };
    }
}
