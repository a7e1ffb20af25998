//! Reads the events of watched partitions from a local replica.
//!
//! Any replica that is up to date serves events. The leader proposes that they are retained.

use std::time::{Duration, Instant};

use kvcore::outline::{Anchor, AppliedLog};
use kvcore::partition::{Command, KeyEvent, Outlook};
use kvcore::{Generation, GroupId, Level, LogIndex, Version};
use placement::PartitionId;
use storage::{ReadPoint, StorageError};
use tokio::time::sleep;

use super::store::LocalStore;
use crate::core_handle::groups::LocalReplica;
use crate::core_handle::{ReplyTo, refusal_of};
use crate::rpc::events::{EventCursor, EventsFound, Kept, PartitionNews};
use crate::rpc::messages::PeerRefusal;
use crate::runtime::clock;
use crate::view::ViewHandle;

/// For how long events are kept after somebody asked for that.
const KEPT_FOR: Duration = Duration::from_secs(15 * 60);
/// How often a node looks whether something happened.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// Events of one partition that are told at a time.
const EVENTS_AT_ONCE_MAX: usize = 1000;
/// No further partition is looked into for one answer once it has so many bytes.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// A replica that has not heard of its leader for longer leaves telling events to others.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A partition in which something may have happened.
struct Look {
    /// Its place among the cursors.
    place: usize,
    cursor: EventCursor,
    replica: LocalReplica,
    generation: Generation,
    applied: LogIndex,
}

impl LocalStore {
    /// Has a partition that is led here keep its events.
    pub async fn keep_events(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<Kept, PeerRefusal> {
        let (reply, answer) = ReplyTo::task(None);
        let millis = u64::try_from(KEPT_FOR.as_millis()).expect("some minutes");
        let with_touches = self.has_level(Level::FIFTH);
        self.core.write(partition, Command::KeepEvents { millis, with_touches }, reply);
        let kept = match self.outcome(answer, deadline).await? {
            (kvcore::Reply::Written(outcome), _) => {
                Kept::of(outcome).ok_or(PeerRefusal::OutcomeUnknown)?
            }
            (reply, _) => return Err(refusal_of(reply, self.view.epoch())),
        };
        if !self.has_level(Level::EIGHTH) {
            return Ok(kept);
        }
        let database = self.database.clone();
        let read = move || database.read_point().replica(GroupId::of_partition(partition));
        let read =
            tokio::task::spawn_blocking(read).await.map_err(|_| PeerRefusal::ShuttingDown)?;
        let replica = read.map_err(|error| self.failed(partition, &error))?;
        // The replica may have been removed or replaced since it applied the command.
        let replica = replica.filter(|(_, progress)| progress.state.version >= kept.since);
        let (record, progress) =
            replica.ok_or(PeerRefusal::NoReplica { epoch: self.view.epoch() })?;
        let log = AppliedLog { last: progress.applied, tenures: record.tenures };
        Ok(Kept { log: Some(log), ..kept })
    }

    fn has_level(&self, level: Level) -> bool {
        self.view.with(|view| view.is_some_and(|view| view.state.level >= level))
    }

    /// What happened after these cursors. Waits until there is something to tell, or until the deadline.
    pub async fn events(&self, mut cursors: Vec<EventCursor>, deadline: Instant) -> EventsFound {
        loop {
            let mut found = EventsFound::default();
            let mut looks = Vec::new();
            for (place, cursor) in cursors.iter().enumerate() {
                match self.replica(cursor.partition).filter(|it| keeps_up(it, &self.view)) {
                    None => found.elsewhere.push(cursor.partition),
                    Some(replica) => {
                        let (applied, generation) =
                            (replica.gate.applied(), replica.gate.generation());
                        if applied > cursor.seen {
                            let cursor = *cursor;
                            looks.push(Look { place, cursor, replica, generation, applied });
                        }
                    }
                }
            }
            if !looks.is_empty() {
                // What was looked at for nothing is not looked at again before something happens there.
                for (place, applied) in self.look(looks, &mut found).await {
                    cursors[place].seen = applied;
                }
            }
            if !found.is_empty() || Instant::now() + LOOK_EVERY >= deadline {
                return found;
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Returns the places of those that have nothing to tell, with the entry up to which that holds.
    async fn look(&self, looks: Vec<Look>, found: &mut EventsFound) -> Vec<(usize, LogIndex)> {
        let database = self.database.clone();
        let read = move || {
            let point = database.read_point();
            let (mut bytes, mut answers) = (0, Vec::new());
            for look in looks {
                if bytes >= ANSWER_BYTES_MAX {
                    break;
                }
                let told = tell(&point, &look);
                if let Ok(Told::News(events, ..)) = &told {
                    bytes += events.iter().map(|event| 24 + event.key.len()).sum::<usize>();
                }
                answers.push((look, told));
            }
            answers
        };
        let Ok(answers) = tokio::task::spawn_blocking(read).await else { return Vec::new() };
        let mut idle = Vec::new();
        for (Look { place, cursor, replica, generation, applied }, told) in answers {
            let partition = cursor.partition;
            if !self.is_current(partition, &replica, generation) {
                // Its data was replaced while it was read.
                continue;
            }
            match told {
                Ok(Told::Nothing) => idle.push((place, applied)),
                // Also versions without events are told: somebody may wait for them.
                Ok(Told::News(events, through, anchor)) => {
                    // There may be more than was read.
                    let seen =
                        if events.len() < EVENTS_AT_ONCE_MAX { applied } else { cursor.seen };
                    found.news.push(PartitionNews { partition, events, through, seen });
                    if self.has_level(Level::EIGHTH) {
                        found.anchors.insert(partition, anchor);
                    }
                }
                Ok(Told::Gone) => found.gone.push(partition),
                Err(error) => {
                    self.failed(partition, &error);
                    found.elsewhere.push(partition);
                }
            }
        }
        idle
    }
}

/// Whether a replica hears of what happens.
fn keeps_up(replica: &LocalReplica, view: &ViewHandle) -> bool {
    replica.gate.keeps_up(clock::now(), view.scaled(SILENCE_MAX))
}

enum Told {
    Nothing,
    /// Events, the version up to which they are all, and the last entry that was applied.
    News(Vec<KeyEvent>, Version, Anchor),
    /// Some of them are not kept any more.
    Gone,
}

fn tell(point: &ReadPoint, look: &Look) -> Result<Told, StorageError> {
    let cursor = &look.cursor;
    let group = GroupId::of_partition(cursor.partition);
    let Some((record, progress)) = point.replica(group)? else { return Ok(Told::Nothing) };
    let state = progress.state;
    match state.outlook(cursor.after, cursor.kept_since) {
        Outlook::Nothing => return Ok(Told::Nothing),
        Outlook::Gone => return Ok(Told::Gone),
        Outlook::Events => {}
    }
    let events =
        point.events(cursor.partition, record.generation, cursor.after, EVENTS_AT_ONCE_MAX)?;
    let through = match events.last() {
        Some(last) if events.len() == EVENTS_AT_ONCE_MAX => last.version,
        Some(_) | None => state.version,
    };
    if events.is_empty() && through <= cursor.after {
        return Ok(Told::Nothing);
    }
    let log = AppliedLog { last: progress.applied, tenures: record.tenures };
    Ok(Told::News(events, through, log.anchor()))
}
