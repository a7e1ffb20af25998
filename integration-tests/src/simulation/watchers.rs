//! A simulated watcher, and the replicas' side of its watch.
//!
//! The watcher connects to one node after another with its last token, and must receive every change
//! once and in order. It sometimes stays away until its events are discarded, and must then be
//! notified that history was lost.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvcore::partition::{Change, EventAvailability, KeyEvent, Prefixes};
use kvcore::watch::events::{EventCursor, EventsFound, PartitionUpdate};
use kvcore::watch::{HistoryId, Notification, Position, Scope, Subscription};
use kvcore::{GroupId, Version};
use placement::PartitionId;

use super::invariants::oracle::KeyChange;
use super::profile::{MILLIS, SECONDS};
use super::report::Violation;
use super::world::{SimEvent, World};

const PREFIXES: [&str; 5] = ["", "", "key-", "key-1", "{journal}"];

/// The watcher's own state, which outlasts its connections.
#[derive(Debug, Default)]
pub struct Watcher {
    /// The number of the last connection, and when it ends.
    connection: u64,
    connected_until: u64,
    prefix: Bytes,
    token: Option<Position>,
    /// The number of recoveries when the token was received.
    recoveries: usize,
    partitions: BTreeMap<PartitionId, Received>,
}

/// What the watcher has received from one partition.
#[derive(Debug)]
struct Received {
    /// The events up to this version, which ends a command, have been checked.
    checked: Version,
    /// The version in the last token.
    token: Version,
    events: Vec<KeyEvent>,
}

/// A watcher's request, and the conditions under which it is served.
#[derive(Clone, Debug)]
pub(super) struct Connection {
    pub silence_max: Duration,
    pub number: u64,
    pub scope: Scope,
    pub subscription: Subscription,
    pub from: Option<Position>,
    pub pool_bytes: usize,
    /// How often the client stops reading for a round.
    pub stalls_per_mille: u64,
    /// How often a tick sees another watch open on a new prefix.
    pub new_prefixes_per_mille: u64,
}

impl World {
    pub(super) fn watcher_connects(&mut self) {
        if self.is_healing {
            return;
        }

        if self.watcher.token.is_none() {
            self.watcher.prefix = PREFIXES[self.rng.index(PREFIXES.len())].into();
        }
        let length = self.rng.within(&(SECONDS..4 * SECONDS));
        let connection = Connection {
            pool_bytes: 256 << self.rng.index(10),
            stalls_per_mille: self.rng.within(&(0..300)),
            new_prefixes_per_mille: self.rng.within(&(0..500)),
            ..self.new_connection(self.watcher.prefix.clone(), length)
        };
        let node = self.rng.index(self.nodes.len());
        self.serve_watch(node, connection);

        let pause = if self.rng.chance(300) { SECONDS..6 * SECONDS } else { 0..100 * MILLIS };
        let pause = self.rng.within(&pause);
        self.after(length + pause, SimEvent::WatcherConnects);
    }

    /// Ends the watcher's connection, and returns the next one, without any faults.
    pub(super) fn new_connection(&mut self, prefix: Bytes, length: u64) -> Connection {
        let watcher = &mut self.watcher;
        watcher.connection += 1;
        watcher.connected_until = self.now + length;
        watcher.prefix = prefix.clone();
        // The events after the token are sent again.
        for Received { token, events, .. } in watcher.partitions.values_mut() {
            events.retain(|event| event.version <= *token);
        }

        Connection {
            number: watcher.connection,
            scope: Scope::of(self.initial_state.ring.partition_bits(), &prefix),
            subscription: Subscription { prefix, ..Subscription::default() },
            from: watcher.token.clone(),
            pool_bytes: usize::MAX,
            stalls_per_mille: 0,
            new_prefixes_per_mille: 0,
            silence_max: self.setup.watch_silence_max,
        }
    }

    pub(super) fn is_watcher_connected(&self, connection: u64) -> bool {
        let watcher = &self.watcher;
        !self.is_healing && watcher.connection == connection && self.now < watcher.connected_until
    }

    pub(super) fn watch_token_expires(&mut self, connection: u64) {
        if self.is_watcher_connected(connection) {
            self.counters.watches_restarted += 1;
            self.watcher = Watcher { connection, ..Watcher::default() };
        }
    }

    pub(super) fn watcher_receives(
        &mut self,
        connection: u64,
        notifications: Vec<Notification>,
    ) -> Result<(), Violation> {
        for notification in notifications {
            if !self.is_watcher_connected(connection) {
                break;
            }

            match notification {
                Notification::Event(item) => {
                    self.counters.events_delivered += 1;
                    let received = self.watcher.partitions.get_mut(&item.partition);
                    received.expect("a token comes first").events.push(item.event);
                }
                Notification::Progress(progress) => {
                    let token = Position::decode(&progress.token).expect("the token is valid");
                    self.receive_token(token).map_err(|details| Violation::new("I13", details))?;
                }
                Notification::Freshness(_) => {}
            }
        }
        Ok(())
    }

    /// Checks that the events since the last token are the changes up to this one.
    fn receive_token(&mut self, token: Position) -> Result<(), String> {
        // Versions are not comparable across a recovery.
        if self.oracle.cluster().is_some_and(|state| HistoryId::of(state) != token.history) {
            self.watch_token_expires(self.watcher.connection);
            return Ok(());
        }

        let recoveries = self.oracle.cluster().map_or(0, |state| state.recoveries.len());
        let before = std::mem::replace(&mut self.watcher.recoveries, recoveries);
        let is_resumed =
            self.watcher.token.as_ref().is_some_and(|last| last.history == token.history);
        if is_resumed && before != recoveries {
            return Err(format!("{token:?} continues a watch from before a recovery"));
        }

        let Watcher { prefix, partitions, .. } = &mut self.watcher;
        for (partition, version) in token.iter() {
            let new = Received { checked: version, token: version, events: Vec::new() };
            let received = partitions.entry(partition).or_insert(new);
            let is_covered = received.events.iter().all(|event| event.version <= version);
            if version < received.token || !is_covered {
                return Err(format!("partition {partition}: {version:?} follows {received:?}"));
            }
            received.token = version;

            // A token may fall between two changes of one command.
            let group = GroupId::of_partition(partition);
            let mut changes = self.oracle.changes(group, received.checked, version);
            let checked = changes.last().map_or(received.checked, |change| change.through);
            if let Some(first) = changes.first().filter(|first| first.after < received.checked) {
                // So may the watch's start.
                received.events.retain(|event| event.version > first.through);
            }
            changes.retain(|it| it.after >= received.checked && it.key.starts_with(prefix));
            let events: Vec<_> =
                received.events.extract_if(.., |event| event.version <= checked).collect();
            i13_each_change_is_delivered_once(&changes, &events)
                .map_err(|details| format!("partition {partition}: {details}"))?;
            received.checked = checked;
        }

        self.watcher.token = Some(token);
        Ok(())
    }

    /// Returns one page of a node's events after these cursors.
    pub(super) fn read_events(
        &mut self,
        node: usize,
        cursors: &[EventCursor],
        prefixes: Option<&Prefixes>,
    ) -> EventsFound {
        let page_events = 1 << self.rng.index(8);
        let number = node;
        let node = &self.nodes[node];
        let gates = &node.process.as_ref().expect("tasks end with their process").gates;
        let tables = node.disk.visible();

        let mut found = EventsFound::default();
        for cursor in cursors {
            let EventCursor { partition, after, kept_since, seen } = *cursor;
            let group = GroupId::of_partition(partition);
            let (Some(gate), Some(replica)) = (gates.get(&group), tables.replicas.get(&group))
            else {
                found.unserved.push(partition);
                continue;
            };
            // A node reads nothing through the closed gate of a discard that is not durable. A replica
            // with wrong versions has wrong events, which I13 does not cover.
            let has_new_discard =
                replica.progress.state.discards > self.oracle.state(group).discards;
            if has_new_discard || self.taint(number, group).is_some_and(|it| it.has_diverged) {
                found.unserved.push(partition);
                continue;
            }
            if !gate.keeps_up(node.clock.local(self.now), self.setup.watch_silence_max) {
                found.unserved.push(partition);
            }

            let state = replica.progress.state;
            let mut update =
                PartitionUpdate { partition, events: Vec::new(), through: state.version, seen };
            match state.event_availability(after, kept_since) {
                _ if cursor.is_probe() => found.updates.push(update),
                EventAvailability::NoChanges => {}
                EventAvailability::Lost if !self.setup.faults.events_incomplete => {
                    found.truncated.push(partition);
                }
                EventAvailability::Available | EventAvailability::Lost => {
                    let Some(rows) = tables.data.get(&(partition, gate.generation())) else {
                        continue;
                    };
                    let (from, to) = KeyEvent::rows_after(after);
                    let rows = rows.system.range(from..to);
                    let events = rows.filter_map(|(row, value)| KeyEvent::parse(row, value));
                    let events = events.filter(|event| event.version <= state.version);

                    update.events = events.take(page_events).collect();
                    if update.events.len() == page_events {
                        update.through = update.events[page_events - 1].version;
                    }
                    update.events.retain(|event| prefixes.is_none_or(|it| it.matches(event)));
                    found.updates.push(update);
                }
            }
        }
        found
    }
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
