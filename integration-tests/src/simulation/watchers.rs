//! Simulated watchers. Each polls random replicas of its partition for new events, and must receive
//! every change once and in order. A watcher sometimes sleeps until its events are discarded, and
//! must then be notified that history was lost.

use std::time::Duration;

use kvcore::partition::{
    Change, Command, EventAvailability, KeyEvent, PartitionState, RecordMap, WriteOutcome,
};
use kvcore::{Event, GroupId, Level, Reply, Version};
use placement::PartitionId;

use super::invariants::oracle::KeyChange;
use super::profile::{MILLIS, SECONDS};
use super::report::Violation;
use super::world::{Requester, SimEvent, World};

/// How long a watcher asks the partition to retain events.
const RETENTION: u64 = 3 * SECONDS;
/// How often a watcher renews the retention.
const RENEW_INTERVAL: u64 = SECONDS;
/// A replica serves no events if its leader has been silent for longer than this.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// A client that watches one partition.
#[derive(Clone, Debug)]
pub struct Watcher {
    partition: PartitionId,
    cursor: Option<Cursor>,
}

/// A watcher's position in the event history.
#[derive(Clone, Copy, Debug)]
struct Cursor {
    after: Version,
    kept_since: Version,
    kept_at: u64,
    /// The number of recoveries when the watch started. Versions are not comparable across a
    /// recovery.
    recoveries: usize,
}

impl World {
    /// Starts one watcher for each partition.
    pub(super) fn start_watchers(&mut self) {
        let partitions = self.initial_state.groups().filter_map(GroupId::partition);
        self.watchers = partitions.map(|partition| Watcher { partition, cursor: None }).collect();
        for watcher in 0..self.watchers.len() {
            self.at(SECONDS, SimEvent::WatcherPolls { watcher });
        }
    }

    pub(super) fn watcher_polls(&mut self, number: usize) -> Result<(), Violation> {
        if self.is_healing {
            return Ok(());
        }
        let Watcher { partition, cursor } = self.watchers[number].clone();
        let recoveries = self.oracle.cluster().map_or(0, |state| state.recoveries.len());
        let cursor = cursor.filter(|cursor| cursor.recoveries == recoveries);
        self.watchers[number].cursor = cursor;
        if cursor.is_none_or(|cursor| cursor.kept_at + RENEW_INTERVAL <= self.now) {
            self.request_retention(number, partition);
        }
        if let Some(cursor) = cursor {
            let source = self.rng.index(self.nodes.len());
            let polled = self.read_events(source, partition, cursor);
            self.receive_events(number, cursor, polled)?;
        }
        let delays = if self.rng.chance(20) { SECONDS..6 * SECONDS } else { MILLIS..100 * MILLIS };
        let delay = self.rng.within(&delays);
        self.after(delay, SimEvent::WatcherPolls { watcher: number });
        Ok(())
    }

    fn request_retention(&mut self, watcher: usize, partition: PartitionId) {
        let group = GroupId::of_partition(partition);
        let Some(leader) = self.leader(group) else { return };
        let process = self.nodes[leader].process.as_ref();
        let level = process.and_then(|process| process.core.view()).map(|view| view.level);
        if let Some(level) = level.filter(|level| *level >= Level::WATCHES_AND_TOKENS) {
            let with_touches = level >= Level::TOUCH_EVENTS;
            let command =
                Command::KeepEvents { millis: RETENTION / MILLIS, with_touches, bytes_max: 0 };
            let requester = Requester::Watcher(watcher);
            self.submit(leader, group, requester, |reply| Event::write(partition, command, reply));
        }
    }

    /// Handles the reply to a watcher's `KeepEvents` command.
    pub(super) fn handle_retention_reply(&mut self, watcher: usize, reply: &Reply) {
        let Reply::Written(WriteOutcome::EventsKept { after: _, version }) = reply else { return };
        let now = self.now;
        let version = *version;
        let recoveries = self.oracle.cluster().map_or(0, |state| state.recoveries.len());
        let begun = Cursor { after: version, kept_since: version, kept_at: now, recoveries };
        let cursor = &mut self.watchers[watcher].cursor;
        *cursor = Some(cursor.map_or(begun, |cursor| Cursor { kept_at: now, ..cursor }));
    }

    /// Returns a node's events after the cursor, and the version up to which they are complete.
    /// Returns `None` if the node cannot serve the watch.
    fn read_events(
        &self,
        source: usize,
        partition: PartitionId,
        cursor: Cursor,
    ) -> Option<(EventAvailability, Vec<KeyEvent>, Version)> {
        let node = &self.nodes[source];
        let group = GroupId::of_partition(partition);
        let process = node.process.as_ref().filter(|_| node.is_running())?;
        let gate = process.gates.get(&group)?;
        if !gate.keeps_up(node.clock.local(self.now), SILENCE_MAX) {
            return None;
        }
        let tables = node.disk.visible();
        let state = tables.replicas.get(&group)?.progress.state;
        let rows = tables.data.get(&(partition, gate.generation()))?;
        let mut outlook = state.event_availability(cursor.after, cursor.kept_since);
        if outlook == EventAvailability::Lost && self.setup.faults.events_incomplete {
            outlook = EventAvailability::Available;
        }
        Some((outlook, events(rows, &state, cursor.after), state.version))
    }

    fn receive_events(
        &mut self,
        number: usize,
        cursor: Cursor,
        polled: Option<(EventAvailability, Vec<KeyEvent>, Version)>,
    ) -> Result<(), Violation> {
        let Some((outlook, events, through)) = polled else { return Ok(()) };
        let watcher = &mut self.watchers[number];
        match outlook {
            EventAvailability::NoChanges => {}
            EventAvailability::Lost => {
                self.counters.watches_restarted += 1;
                watcher.cursor = None;
            }
            EventAvailability::Available => {
                self.counters.events_delivered += events.len() as u64;
                let group = GroupId::of_partition(watcher.partition);
                watcher.cursor = Some(Cursor { after: through, ..cursor });
                let changes = self.oracle.changes(group, cursor.after, through);
                i13_each_change_is_delivered_once(&changes, &events)
                    .map_err(|details| Violation::new("I13", format!("{cursor:?}: {details}")))?;
            }
        }
        Ok(())
    }
}

fn events(rows: &RecordMap, state: &PartitionState, after: Version) -> Vec<KeyEvent> {
    let (from, to) = KeyEvent::rows_after(after);
    let rows = rows.system.range(from..to);
    let events = rows.filter_map(|(row, value)| KeyEvent::parse(row, value));
    // Skip touches, which change only the TTL.
    let is_reported = |change| matches!(change, Change::Put | Change::Deleted | Change::Expired);
    events.filter(|event| event.version <= state.version && is_reported(event.change)).collect()
}

/// I13: the events match the committed changes, in order and exactly once.
fn i13_each_change_is_delivered_once(
    changes: &[&KeyChange],
    events: &[KeyEvent],
) -> Result<(), String> {
    let mut remaining = changes.to_vec();
    let mut last = Version(0);
    for event in events {
        let is_match = |change: &&KeyChange| {
            change.key == event.key
                && change.after < event.version
                && event.version <= change.through
                && change.stored.is_none_or(|version| version == event.version)
                && change.stored.is_some() == (event.change == Change::Put)
        };
        match remaining.iter().position(is_match) {
            Some(index) if last < event.version => drop(remaining.swap_remove(index)),
            Some(_) | None => {
                return Err(format!("{event:?} is unexpected or out of order, given {changes:?}"));
            }
        }
        last = event.version;
    }
    match remaining.first() {
        None => Ok(()),
        Some(missed) => Err(format!("{missed:?} is not delivered: {events:?}")),
    }
}
