//! Reads the events of watched partitions from local replicas.
//!
//! Any replica serves the events that it has applied, and reports if it may be missing newer
//! events. Retention of events is proposed by the leader. A request that finds no events waits
//! until the core reports that a watched key has changed in one of its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::log_summary::{Anchor, AppliedLog};
use kvcore::partition::{Command, EventAvailability, KeyEvent, Prefixes};
use kvcore::transaction::serve::Replica;
use kvcore::watch::events::{
    Confirmation, EventCursor, EventsFound, PartitionUpdate, Retention, SILENCE_MAX,
};
use kvcore::{GroupId, LogIndex, Rejection, Reply, Time, Version};
use placement::PartitionId;
use storage::{ReadPoint, StorageError};
use tokio::sync::broadcast;
use tokio::time::timeout_at;

use super::hung_reads::unless;
use super::resolved::complete_at;
use super::store::LocalStore;
use crate::runtime::clock;
use crate::runtime::memory::Purpose;

/// How long events are retained after a watch has requested them.
const WATCH_RETENTION_MS: u64 = 15 * 60 * 1000;
/// The same for a continuous backup, whose events keep to a byte budget. Losing them costs a new base.
pub(crate) const BACKUP_RETENTION_MS: u64 = 24 * 3600 * 1000;
/// A request with less time is no long poll, so its prefixes do not count as watched.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// Maximum events per partition in one page.
const PARTITION_EVENTS_MAX: usize = 1000;
/// Events read between two checks of the page size: 200 KiB with the longest keys.
const EVENTS_PER_STEP: usize = 50;
/// Memory of an event, excluding its key.
const EVENT_BYTES: usize = 64;
/// An event that a request does not want counts as this many bytes, which bounds the time of a page.
const SKIPPED_EVENT_BYTES: usize = 4;
/// Maximum concurrent page reads, for this node and its peers. Together they use an eighth of the
/// watch pool.
pub(super) const PAGES_MAX: usize = 4;
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A replica that has applied entries beyond a cursor.
struct Candidate {
    /// The cursor's index in the request.
    index: usize,
    cursor: EventCursor,
    replica: Replica,
    applied: LogIndex,
    is_current: bool,
    /// Every write that was acknowledged before this time has been applied.
    complete_at: Option<Time>,
}

/// A response under construction.
#[derive(Default)]
struct Response {
    found: EventsFound,
    /// For each cursor, the time up to which the response contains all of its events.
    complete_at: Vec<Option<Time>>,
}

impl Response {
    fn confirm(&mut self, index: usize, time: Option<Time>) {
        self.complete_at[index] = self.complete_at[index].max(time);
    }
}

/// The result of reading a replica's events after a cursor.
enum Found {
    Nothing,
    Events {
        events: Vec<KeyEvent>,
        /// There are no other events up to this version.
        through: Version,
        /// Whether the replica has no later events.
        is_complete: bool,
        /// The last applied entry.
        anchor: Anchor,
    },
    /// Some of the requested events have been discarded.
    Truncated,
}

impl LocalStore {
    /// Starts or renews the retention of events in a partition that this node leads.
    pub async fn keep_events(
        &self,
        partition: PartitionId,
        is_for_backup: bool,
        deadline: Instant,
    ) -> Result<Retention, Rejection> {
        let millis = if is_for_backup { BACKUP_RETENTION_MS } else { WATCH_RETENTION_MS };
        let bytes_max = match is_for_backup {
            true => self.core.cuts().event_budget(self.groups.load().local().count()),
            false => 0,
        };

        let command = Command::KeepEvents { millis, with_touches: true, bytes_max };
        let submit = |reply| self.core.write(partition, command, reply);
        let retention = match self.ask_core(submit, deadline).await? {
            Reply::Written(outcome) => Retention::of(outcome).ok_or(Rejection::OutcomeUnknown)?,
            reply => return Err(reply.into_rejection()),
        };

        let database = self.database.clone();
        let read = move || database.read_point().replica(GroupId::of_partition(partition));
        let read = tokio::task::spawn_blocking(read).await.map_err(|_| Rejection::ShuttingDown)?;
        let replica = read.map_err(|error| self.read_failed(partition, None, &error))?;

        // The replica may have been removed or replaced since it applied the command.
        let replica = replica.filter(|(_, progress)| progress.state.version >= retention.since);
        let (record, progress) = replica.ok_or_else(|| self.no_replica())?;
        let log = AppliedLog { last: progress.applied, term_ranges: record.term_ranges };
        Ok(Retention { log: Some(log), ..retention })
    }

    /// Whether this node has a replica of the partition that was recently in contact with a leader.
    pub fn has_current_events(&self, partition: PartitionId) -> bool {
        let replica = self.replica(partition).filter(|_| !self.reads_hang());
        replica.is_some_and(|it| it.gate.keeps_up(clock::now(), self.view.scaled(SILENCE_MAX)))
    }

    /// Returns the events after these cursors, for all keys or only for `prefixes`. Waits until there
    /// is something to report, or until the deadline.
    pub async fn events(
        &self,
        mut cursors: Vec<EventCursor>,
        prefixes: Option<Prefixes>,
        deadline: Instant,
    ) -> EventsFound {
        if prefixes.is_some() || deadline > Instant::now() + WAIT_MIN {
            self.groups.watched.add(prefixes.as_ref());
        }

        let arrived_at = clock::now();
        cursors.sort_by_key(|cursor| cursor.partition);

        // Subscribe before reading the gates, so that no notification is missed.
        let mut applied = self.groups.watched.subscribe();
        let mut response =
            Response { complete_at: vec![None; cursors.len()], ..Response::default() };
        let mut indexes: Vec<usize> = (0..cursors.len()).collect();
        let mut quiet = BTreeMap::new();
        let mut is_last_pass = cursors.is_empty();

        loop {
            let page = async {
                let candidates = self.candidates(&cursors, &indexes, &mut response).await;
                self.read_page(candidates, prefixes.as_ref(), &mut response).await
            };
            let Some(page) = unless(|| self.reads_hang(), page).await else {
                response.found.unserved = cursors.iter().map(|it| it.partition).collect();
                break;
            };

            for (index, cursor) in page {
                cursors[index] = cursor;
                quiet.insert(cursor.partition, cursor);
            }
            if is_last_pass || !response.found.is_empty() || Instant::now() >= deadline {
                break;
            }

            // At the deadline, a last pass over all cursors collects the newest confirmations.
            let advanced = timeout_at(deadline.into(), advanced(&mut applied, &cursors)).await;
            indexes = advanced.unwrap_or_else(|_elapsed| (0..cursors.len()).collect());

            // Other nodes' prefixes wake this poll too. Only the requester can space out the reads.
            is_last_pass = prefixes.is_some();
        }

        let Response { mut found, complete_at } = response;
        let confirmation = |(cursor, time): (&EventCursor, Option<Time>)| {
            Confirmation::new(cursor.partition, time?, arrived_at)
        };
        found.confirmations = cursors.iter().zip(complete_at).filter_map(confirmation).collect();

        // Report the applied index of partitions without events, so that the next request skips
        // those entries.
        for update in &found.updates {
            quiet.remove(&update.partition);
        }
        found.updates.extend(quiet.into_values().map(
            |EventCursor { partition, after, seen, .. }| PartitionUpdate {
                partition,
                events: Vec::new(),
                through: after,
                seen,
            },
        ));
        found
    }

    /// Returns the replicas that are ahead of the cursors at `indexes`.
    async fn candidates(
        &self,
        cursors: &[EventCursor],
        indexes: &[usize],
        response: &mut Response,
    ) -> Vec<Candidate> {
        // Read these times before the applied indexes, so that each index covers its time.
        let times = self.resolved_at(indexes.iter().map(|it| cursors[*it].partition)).await;
        let now = clock::now();
        let silence_max = self.view.scaled(SILENCE_MAX);

        let mut candidates = Vec::new();
        for (&index, resolved_at) in indexes.iter().zip(times) {
            let cursor = cursors[index];
            let Ok(replica) = Replica::of(self, cursor.partition) else {
                response.found.unserved.push(cursor.partition);
                continue;
            };

            let is_current =
                complete_at(&replica.gate, now).is_some_and(|at| now.since(at) < silence_max);
            if !is_current {
                response.found.unserved.push(cursor.partition);
            }

            let applied = replica.gate.applied();
            if applied > cursor.seen {
                candidates.push(Candidate {
                    index,
                    cursor,
                    replica,
                    applied,
                    is_current,
                    complete_at: resolved_at,
                });
            } else if applied > LogIndex(0) {
                response.confirm(index, resolved_at);
            }
        }
        candidates
    }

    /// Reads one page. Returns the index and the advanced cursor of each current replica that had no
    /// wanted events.
    async fn read_page(
        &self,
        mut candidates: Vec<Candidate>,
        prefixes: Option<&Prefixes>,
        response: &mut Response,
    ) -> Vec<(usize, EventCursor)> {
        if candidates.is_empty() {
            return Vec::new();
        }

        // Start at a random partition, so that busy partitions cannot starve the others.
        let first = rand::random_range(0..candidates.len());
        candidates.rotate_left(first);

        let slot = Arc::clone(&self.event_reads.0).acquire_owned().await;
        let pool = self.core.memory().pool(Purpose::Watches);
        let mut bytes_left = (pool.limit() / 8 / PAGES_MAX).clamp(1, PAGE_BYTES_MAX);
        let database = self.database.clone();
        let permit = pool.charge(bytes_left);
        let wanted = prefixes.cloned();

        let read = move || {
            let _held = (slot, permit);
            let point = database.read_point();
            let mut page = Vec::new();
            for candidate in candidates {
                let read =
                    read_partition(&point, &candidate.cursor, wanted.as_ref(), &mut bytes_left);
                page.push((candidate, read));
                if bytes_left == 0 {
                    break;
                }
            }
            page
        };
        let Ok(page) = tokio::task::spawn_blocking(read).await else { return Vec::new() };

        let mut quiet = Vec::new();
        for (candidate, read) in page {
            let Candidate { index, cursor, replica, applied, is_current, complete_at } = candidate;
            let partition = cursor.partition;
            if !replica.is_current(self) {
                // The replica's data was replaced during the read.
                continue;
            }
            if matches!(read, Ok(Found::Nothing | Found::Events { is_complete: true, .. })) {
                response.confirm(index, complete_at);
            }

            let found = &mut response.found;
            match read {
                Ok(Found::Nothing) => quiet
                    .extend(is_current.then_some((index, EventCursor { seen: applied, ..cursor }))),
                // Report versions without events too, because a watcher may be waiting for them.
                Ok(Found::Events { events, through, is_complete, anchor }) => {
                    let seen = if is_complete { applied } else { cursor.seen };
                    if prefixes.is_some() && events.is_empty() && is_complete {
                        quiet.push((index, EventCursor { after: through, seen, ..cursor }));
                    } else {
                        found.updates.push(PartitionUpdate { partition, events, through, seen });
                    }
                    found.anchors.insert(partition, anchor);
                }
                Ok(Found::Truncated) => found.truncated.push(partition),
                Err(error) => {
                    self.read_failed(partition, Some(replica.generation), &error);
                    found.unserved.push(partition);
                }
            }
        }
        quiet
    }
}

/// Waits until the replica of any cursor may have advanced, and returns the indexes of those
/// cursors. `cursors` must be sorted by partition.
async fn advanced(
    applied: &mut broadcast::Receiver<PartitionId>,
    cursors: &[EventCursor],
) -> Vec<usize> {
    let mut indexes = BTreeSet::<usize>::new();
    while indexes.is_empty() || !applied.is_empty() {
        match applied.recv().await {
            Ok(partition) => {
                indexes.extend(cursors.binary_search_by_key(&partition, |it| it.partition).ok());
            }
            Err(_lagged) => return (0..cursors.len()).collect(),
        }
    }
    indexes.into_iter().collect()
}

/// Reads a partition's events, and subtracts their size from `bytes_left`.
fn read_partition(
    point: &ReadPoint,
    cursor: &EventCursor,
    prefixes: Option<&Prefixes>,
    bytes_left: &mut usize,
) -> Result<Found, StorageError> {
    let group = GroupId::of_partition(cursor.partition);
    let Some((record, progress)) = point.replica(group)? else { return Ok(Found::Nothing) };
    let state = progress.state;

    let mut events = Vec::new();
    let mut through = cursor.after;
    let mut is_complete = cursor.is_probe();
    match state.event_availability(cursor.after, cursor.kept_since) {
        EventAvailability::NoChanges if !cursor.is_probe() => return Ok(Found::Nothing),
        EventAvailability::Lost => return Ok(Found::Truncated),
        EventAvailability::NoChanges | EventAvailability::Available => {}
    }

    while !is_complete && events.len() < PARTITION_EVENTS_MAX && *bytes_left > 0 {
        let mut step =
            point.events(cursor.partition, record.generation, through, EVENTS_PER_STEP)?;
        is_complete = step.len() < EVENTS_PER_STEP;
        through = step.last().map_or(through, |last| last.version);

        let read = step.len();
        step.retain(|event| prefixes.is_none_or(|prefixes| prefixes.matches(event)));

        let bytes: usize = step.iter().map(|it| EVENT_BYTES + it.key.len()).sum();
        let skipped_bytes = (read - step.len()) * SKIPPED_EVENT_BYTES;
        *bytes_left = bytes_left.saturating_sub(bytes + skipped_bytes);
        events.extend(step);
    }
    if is_complete {
        through = state.version;
    }

    let anchor = AppliedLog { last: progress.applied, term_ranges: record.term_ranges }.anchor();
    Ok(Found::Events { events, through, is_complete, anchor })
}
