//! Whole partitions: read from any replica as they are at one moment, and filled from a backup.
//!
//! A reader holds a snapshot of the store, so that writes go on. It has a thread of its own, and goes no faster than
//! it was told to, nor than the pacer allows.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backup::ContentDigest;
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, TryStreamExt};
use kvcore::partition::{ClockOffset, Command, PartitionState, Record, Restored};
use kvcore::{Generation, GroupId, LogIndex, Version};
use placement::PartitionId;
use storage::{ReadPoint, StorageError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout, timeout_at};

use super::contents::{Contents, ContentsWanted};
use super::request::Write;
use super::route::{ATTEMPT, no_leader};
use super::{RequestOptions, Router};
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::runtime::fatal::AbortOnPanic;
use crate::runtime::memory::Purpose;

/// Partitions that are read at a time.
pub(super) const READERS_MAX: usize = 4;
/// Partitions of which a snapshot is held. Those beyond the ones being read wait for their turn: so digests of a whole
/// cluster can be asked for at one moment.
pub(super) const SNAPSHOTS_MAX: usize = 1024;
/// Bytes that are handed on at once.
const PIECE_BYTES: usize = 256 << 10;
/// Pieces that wait to be sent.
const PIECES_MAX: usize = 4;
/// A reader ends if its client takes no piece for this long.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Whoever waits for the next piece hears something at least this often.
const SIGN_OF_LIFE: Duration = Duration::from_secs(2);
/// Pause between two looks at a replica that is behind.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Records that are restored with one entry, unless a single one is longer.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// Partitions that are restored at a time for one call.
const RESTORED_AT_ONCE: usize = 64;

impl Router {
    /// Reads all of a partition of which a replica is here.
    ///
    /// # Errors
    /// [`RequestError::NotLeader`] if there is none, [`RequestError::NoLeader`] if nobody can say what is newest.
    pub async fn contents(
        &self,
        wanted: ContentsWanted,
        deadline: Instant,
    ) -> Result<Contents, RequestError> {
        let partition = wanted.partition;
        let index = match wanted.is_newest {
            true => self.newest_index(partition, deadline).await?,
            false => LogIndex(0),
        };
        loop {
            let replica = self.store.replica(partition);
            let replica = replica.ok_or_else(|| self.not_here(partition))?;
            if replica.gate.applied() >= index {
                break;
            }
            if Instant::now() + LOOK_EVERY >= deadline {
                return Err(RequestError::Overloaded);
            }
            sleep(LOOK_EVERY).await;
        }
        // Taken only now, so that waiting for a partition without a leader holds no place.
        let places = if wanted.is_digest { &self.snapshots } else { &self.readers };
        // A reader gives its place back only after its last piece has left, when its client may have asked again already.
        let place = timeout_at(deadline.into(), Arc::clone(places).acquire_owned()).await;
        let Ok(Ok(place)) = place else { return Err(RequestError::Overloaded) };
        let (database, group) = (self.store.database.clone(), GroupId::of_partition(partition));
        let opened = tokio::task::spawn_blocking(move || {
            let point = database.read_point();
            point.replica(group).map(|replica| replica.map(|it| (point, it)))
        });
        let unreadable = |reason: String| RequestError::Storage { reason };
        let opened = opened.await.map_err(|interrupted| unreadable(interrupted.to_string()))?;
        let opened = opened.map_err(|error| {
            self.store.failed(partition, &error);
            unreadable(error.to_string())
        })?;
        // It may have left since.
        let (point, (record, progress)) = opened.ok_or_else(|| self.not_here(partition))?;
        let PartitionState { version, offset, .. } = progress.state;
        let clock_ms = progress.state.wall_ms();
        let (pieces, unsent) = mpsc::channel(PIECES_MAX);
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(forward(unsent, sender));
        let reader = Reader {
            store: self.store.clone(),
            point,
            generation: record.generation,
            clock_ms,
            offset,
            wanted,
            pieces,
            _place: place,
        };
        match wanted.is_digest {
            true => drop(tokio::spawn(reader.wait_and_start(Arc::clone(&self.readers)))),
            false => reader.start(None).map_err(|error| unreadable(error.to_string()))?,
        }
        Ok(Contents { index: progress.applied.index, version, clock_ms, pieces: receiver })
    }

    /// The last entry that the leader had applied when it was asked.
    async fn newest_index(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<LogIndex, RequestError> {
        loop {
            let index = match self.store.followed(partition) {
                Some(leader) => {
                    let give_up = Instant::now() + self.node.view().scaled(ATTEMPT);
                    self.read_index(leader, partition, deadline.min(give_up)).await
                }
                None if self.store.replica(partition).is_none() => {
                    return Err(self.not_here(partition));
                }
                None => self.store.read_index(partition, deadline).await.ok(),
            };
            if let Some(index) = index {
                return Ok(index);
            }
            if Instant::now() + LOOK_EVERY >= deadline {
                return Err(no_leader(GroupId::of_partition(partition)));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    fn not_here(&self, partition: PartitionId) -> RequestError {
        let Some(view) = self.view() else { return RequestError::NotInitialised };
        let leader = self.known_leader(GroupId::of_partition(partition));
        let owners = view.owners(partition).collect();
        RequestError::NotLeader { partition, leader, owners, epoch: view.epoch() }
    }

    /// Stores records of a backup, wherever they belong in this cluster, under versions above this one. Without any
    /// records the versions of all partitions are raised. It may be repeated.
    ///
    /// # Errors
    /// [`RequestError`]; some of the records may then be stored.
    pub async fn restore(
        &self,
        above: Version,
        records: Vec<Restored>,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let mut by_partition: BTreeMap<PartitionId, Vec<Restored>> = BTreeMap::new();
        if records.is_empty() {
            let all = view.ring.partition_bits().partitions();
            by_partition.extend(all.map(|partition| (partition, Vec::new())));
        }
        for record in records {
            by_partition.entry(view.ring.partition_of(&record.key)).or_default().push(record);
        }
        let options = RequestOptions { direct: false, deadline };
        let restored = by_partition.into_iter().map(Ok).collect::<Vec<_>>();
        stream::iter(restored)
            .try_for_each_concurrent(RESTORED_AT_ONCE, async |(partition, records)| {
                for records in entries(records) {
                    let command = Command::Restore { above, records };
                    let group = GroupId::of_partition(partition);
                    self.route(group, Write { partition, command }, options).await?;
                }
                Ok(())
            })
            .await
    }
}

/// Passes pieces on until the client disconnects or stalls. The reader then finds its channel closed.
async fn forward(mut pieces: mpsc::Receiver<Bytes>, client: mpsc::Sender<Bytes>) {
    loop {
        let piece = tokio::select! {
            piece = pieces.recv() => piece,
            () = client.closed() => None,
        };
        let Some(piece) = piece else { return };
        if client.send_timeout(piece, STALL_MAX).await.is_err() {
            return;
        }
    }
}

/// Cuts records into what one entry takes; one without records, if there are none.
fn entries(records: Vec<Restored>) -> Vec<Vec<Restored>> {
    let mut entries = vec![Vec::new()];
    let mut bytes = 0;
    for record in records {
        if bytes > 0 && bytes + record.size() > ENTRY_BYTES_MAX {
            entries.push(Vec::new());
            bytes = 0;
        }
        bytes += record.size();
        entries.last_mut().expect("there is one").push(record);
    }
    entries
}

/// Reads one partition.
struct Reader {
    store: LocalStore,
    point: ReadPoint,
    generation: Generation,
    /// What time it was for the partition, as wall time.
    clock_ms: u64,
    offset: ClockOffset,
    wanted: ContentsWanted,
    pieces: mpsc::Sender<Bytes>,
    _place: OwnedSemaphorePermit,
}

impl Reader {
    /// Reads what its snapshot has once it is its turn, unless nobody waits for it any more.
    async fn wait_and_start(self, turns: Arc<Semaphore>) {
        loop {
            if let Ok(turn) = timeout(SIGN_OF_LIFE, Arc::clone(&turns).acquire_owned()).await {
                // Whoever waits sees that the answer ends too early.
                let _ = self.start(turn.ok());
                return;
            }
            let mut nothing = BytesMut::new();
            backup::encode_nothing(&mut nothing);
            if self.pieces.send(nothing.freeze()).await.is_err() {
                return;
            }
        }
    }

    fn start(self, turn: Option<OwnedSemaphorePermit>) -> io::Result<()> {
        let partition = self.wanted.partition;
        let thread = std::thread::Builder::new().name(format!("contents-{partition}"));
        let started = thread.spawn(move || {
            let _abort = AbortOnPanic("a thread that reads a partition");
            let _turn = turn;
            if let Err(error) = self.read() {
                self.store.failed(partition, &error);
            }
        });
        started.map(drop)
    }

    /// Ends early when nobody takes the pieces any more.
    fn read(&self) -> Result<(), StorageError> {
        let ContentsWanted { partition, is_digest, alive_at_ms, bytes_per_second, .. } =
            self.wanted;
        let (point, generation) = (&self.point, self.generation);
        let alive_at_ms = alive_at_ms.max(self.clock_ms);
        let (started, mut read, mut sent_at) = (Instant::now(), 0, Instant::now());
        let mut paced = 0;
        let (mut piece, mut digest) = (BytesMut::new(), ContentDigest::default());
        let is_complete = point.records(partition, generation, |key, record: Record| {
            // Some only want to know which moment it is.
            if self.pieces.is_closed() {
                return ControlFlow::Break(());
            }
            let record = self.offset.show(record);
            read += key.len() + record.value.len();
            if record.head().is_live(alive_at_ms) {
                let begins = piece.len();
                backup::encode(&mut piece, key, Some(content(&record)));
                digest.add(&piece[begins..]);
            }
            if is_digest {
                piece.clear();
            }
            if read - paced >= PIECE_BYTES {
                let bytes = read - std::mem::replace(&mut paced, read);
                self.store.core.pacer().pace_thread(bytes as u64, || !self.pieces.is_closed());
            }
            let due = Duration::from_secs_f64(read as f64 / bytes_per_second as f64);
            let early = due.saturating_sub(started.elapsed());
            if early >= LOOK_EVERY {
                std::thread::sleep(early);
            }
            if piece.len() < PIECE_BYTES && sent_at.elapsed() < SIGN_OF_LIFE {
                return ControlFlow::Continue(());
            }
            if piece.is_empty() {
                backup::encode_nothing(&mut piece);
            }
            sent_at = Instant::now();
            self.hand_on(&mut piece)
        })?;
        if is_complete {
            backup::encode_end(&mut piece, &digest);
            let _ = self.hand_on(&mut piece);
        }
        Ok(())
    }

    /// Sends a large record in slices, so that the queue does not hold several such records.
    fn hand_on(&self, piece: &mut BytesMut) -> ControlFlow<()> {
        let mut rest = piece.split().freeze();
        let _memory = self.store.core.memory().pool(Purpose::Scans).charge(rest.len());
        while !rest.is_empty() {
            let slice = rest.split_to(rest.len().min(2 * PIECE_BYTES));
            if self.pieces.blocking_send(slice).is_err() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }
}

fn content(record: &Record) -> backup::Content<'_> {
    backup::Content {
        value: &record.value,
        content_type: record.content_type.as_deref(),
        expires_at_ms: record.expires_at_ms,
    }
}
