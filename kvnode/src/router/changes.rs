//! Exports the records that have changed since a cursor, from local replicas.
//!
//! The events name the keys, and the same read point gives their values. Unlike the read of a whole partition, this is not
//! paced: a backup that falls behind must read whole partitions, which costs more.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use backup_format::ContentDigest;
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvapi::changes::{ChangesHead, ChangesStatus};
use kvcore::log_summary::AppliedLog;
use kvcore::partition::transaction::CutId;
use kvcore::partition::{ChangeCursor, Command, Continuity, PartitionState, Record};
use kvcore::transaction::driver::Cluster;
use kvcore::{Generation, GroupId, Overload, Version};
use placement::PartitionId;
use storage::{ReadPoint, StorageError};
use tokio::sync::mpsc;
use tokio::time::timeout_at;

use super::Router;
use super::backup::{CHUNK_BYTES, CHUNKS_MAX, KEEPALIVE_INTERVAL, content, forward, send_chunk};
use super::contents::WantedChanges;
use crate::core_handle::space_lease::SpaceLease;
use crate::replica::events::BACKUP_RETENTION_MS;
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::runtime::fatal::AbortOnPanic;
use crate::runtime::memory::Purpose;

/// Maximum concurrent requests. They do not wait for the readers of whole partitions.
pub(super) const READERS_MAX: usize = 4;
/// How often the retention of events is renewed, which also adapts their budget to the free disk space.
const RENEWAL_INTERVAL_MS: u64 = 2 * 60 * 1000;
const CONCURRENT_STOPS_MAX: usize = 256;
const EVENTS_PER_STEP: usize = 256;
/// The memory for sorting keys and removing duplicates.
const KEY_BYTES_MAX: usize = 4 << 20;
const KEY_OVERHEAD_BYTES: usize = 64;

/// The read point of a cut, or `None` once the replica is up to date.
type Prepared = Result<Option<(Arc<ReadPoint>, Arc<SpaceLease>)>, RequestError>;

impl Router {
    /// Streams the response that [`kvapi::changes`] describes.
    pub async fn changes(
        &self,
        WantedChanges { cut, is_status_only, cursors }: WantedChanges,
        deadline: Instant,
    ) -> Result<mpsc::Receiver<Bytes>, RequestError> {
        let permit =
            timeout_at(deadline.into(), Arc::clone(&self.change_readers).acquire_owned()).await;
        let Ok(Ok(permit)) = permit else {
            return Err(RequestError::Overloaded(Overload::Backups));
        };

        let renewals = self.due_for_renewal(cursors.keys().copied().collect()).await?;
        let mut prepared = Vec::new();
        for partition in cursors.keys() {
            prepared.push(self.prepare_changes(
                *partition,
                cut,
                renewals.contains(partition),
                deadline,
            ));
        }
        let prepared = join_all(prepared).await;

        let lease = match prepared.iter().flatten().flatten().next() {
            Some((_, lease)) => Arc::clone(lease),
            None => self.store.core.cuts().new_lease(),
        };
        let (chunks, unsent) = mpsc::channel(CHUNKS_MAX);
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(forward(unsent, sender, lease));

        let mut reader = Reader {
            store: self.store.clone(),
            is_status_only,
            chunks,
            chunk: BytesMut::new(),
            sent_at: Instant::now(),
        };
        let started = std::thread::Builder::new().name("changes".to_owned()).spawn(move || {
            let _abort = AbortOnPanic("a thread that reads changes");
            let _permit = permit;
            let now = Arc::new(reader.store.database.read_point());
            for ((partition, cursor), prepared) in cursors.into_iter().zip(prepared) {
                let point = prepared.map(|kept| kept.map_or_else(|| Arc::clone(&now), |it| it.0));
                if reader.read(partition, cursor, point).is_none() {
                    break;
                }
            }
            reader.flush();
        });
        started
            .map(|_| receiver)
            .map_err(|error| RequestError::Storage { reason: error.to_string() })
    }

    /// Makes all partitions stop recording their changes for continuous backups.
    ///
    /// # Errors
    /// Returns the first error. The other partitions have stopped.
    pub async fn stop_recording(&self, deadline: Instant) -> Result<(), RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;

        let stop = |partition| Cluster::send(self, partition, Command::StopRecording, deadline);
        let requests = stream::iter(view.ring.partition_bits().partitions().map(stop));
        let results: Vec<_> = requests.buffer_unordered(CONCURRENT_STOPS_MAX).collect().await;

        results.into_iter().try_for_each(|result| result.map(drop))
    }

    async fn due_for_renewal(
        &self,
        mut partitions: BTreeSet<PartitionId>,
    ) -> Result<BTreeSet<PartitionId>, RequestError> {
        let database = self.store.database.clone();
        let until_ms = self.clock_ms() + BACKUP_RETENTION_MS - RENEWAL_INTERVAL_MS;

        let is_due = move |state: PartitionState| {
            !state.events.have_touches() || state.offset.to_wall(state.events.end_ms()) < until_ms
        };
        let find = move || {
            let point = database.read_point();
            partitions.retain(|it| {
                let replica = point.replica(GroupId::of_partition(*it)).ok().flatten();
                replica.is_some_and(|(_, progress)| is_due(progress.state))
            });
            partitions
        };
        tokio::task::spawn_blocking(find).await.map_err(|_| RequestError::ShuttingDown)
    }

    async fn prepare_changes(
        &self,
        partition: PartitionId,
        cut: Option<CutId>,
        must_renew: bool,
        deadline: Instant,
    ) -> Prepared {
        if must_renew {
            self.keep_events(partition, true, deadline).await?;
        }
        match cut {
            Some(cut) => self.cut_point(cut, partition, deadline).await.map(Some),
            None => self.catch_up(partition, true, deadline).await.map(|()| None),
        }
    }
}

/// Its methods return `None` if the response must end, because the client has gone or the store is unreadable.
struct Reader {
    store: LocalStore,
    is_status_only: bool,
    chunks: mpsc::Sender<Bytes>,
    chunk: BytesMut,
    sent_at: Instant,
}

struct Replica {
    point: Arc<ReadPoint>,
    partition: PartitionId,
    generation: Generation,
    state: PartitionState,
}

impl Reader {
    fn read(
        &mut self,
        partition: PartitionId,
        cursor: Option<ChangeCursor>,
        point: Result<Arc<ReadPoint>, RequestError>,
    ) -> Option<()> {
        let mut head = ChangesHead::default();
        let mut digest = ContentDigest::default();
        head.partition = partition.get();
        if let Err(RequestError::NotLeader { .. }) = point {
            head.status = ChangesStatus::NoReplica;
        }

        let replica = point
            .map_err(|it| it.to_string())
            .and_then(|it| self.open(it, partition, cursor, &mut head));
        head.reason = replica.as_ref().err().cloned();

        serde_json::to_writer((&mut self.chunk).writer(), &head)
            .expect("a head has only strings and numbers");
        self.chunk.put_u8(b'\n');

        if let (ChangesStatus::Complete, Ok(replica), Some(cursor)) = (head.status, replica, cursor)
        {
            let mut after = cursor.version;
            while after < replica.state.version && !self.is_status_only {
                let (keys, bytes) = self.checked(&replica, replica.next_keys(&mut after))?;
                let _memory = self.store.core.memory().pool(Purpose::Scans).charge(bytes);
                keys.iter().try_for_each(|key| self.send_record(&replica, key, &mut digest))?;
            }
        }

        backup_format::encode_end(&mut self.chunk, &digest);
        Some(())
    }

    /// Describes the replica in `head`.
    fn open(
        &self,
        point: Arc<ReadPoint>,
        partition: PartitionId,
        cursor: Option<ChangeCursor>,
        head: &mut ChangesHead,
    ) -> Result<Replica, String> {
        let replica = point.replica(GroupId::of_partition(partition));
        let replica = replica.map_err(|error| self.store.read_failed(partition, None, &error)).ok();
        let (record, progress) =
            replica.flatten().ok_or("the replica is unreadable or has been removed")?;
        if self.store.may_be_wrong((partition, record.generation), true) {
            return Err(RequestError::Disputed { partition }.to_string());
        }

        let state = progress.state;
        let log = AppliedLog { last: progress.applied, term_ranges: record.term_ranges };
        head.cursor = Some(
            ChangeCursor::at(&state, &log)
                .ok_or("the partition was not recording its changes")?
                .to_string(),
        );
        head.version = state.version.get();
        head.needs_cut = state.transactions.needs_cut;
        head.versions_max = state.event_capacity();
        head.status = match cursor.map_or(Continuity::Lost, |it| it.continuity(&state, &log)) {
            Continuity::Complete => ChangesStatus::Complete,
            Continuity::Lost => ChangesStatus::Lost,
            Continuity::Diverged => ChangesStatus::Diverged,
        };
        Ok(Replica { point, partition, generation: record.generation, state })
    }

    fn send_record(
        &mut self,
        replica: &Replica,
        key: &[u8],
        digest: &mut ContentDigest,
    ) -> Option<()> {
        let Replica { point, partition, generation, state } = replica;
        let stored = self.checked(replica, point.get(*partition, *generation, key))?;
        let record = stored.map(Record::decode).transpose().ok()?;
        let record = record
            .filter(|it| it.head().is_live(state.clock_ms))
            .map(|it| state.offset.record_to_wall(it));
        let start = self.chunk.len();
        backup_format::encode(&mut self.chunk, key, record.as_ref().map(content));
        digest.add(&self.chunk[start..]);
        if self.chunk.len() >= CHUNK_BYTES || self.sent_at.elapsed() >= KEEPALIVE_INTERVAL {
            self.flush()?;
        }
        Some(())
    }

    fn flush(&mut self) -> Option<()> {
        self.sent_at = Instant::now();
        send_chunk(&self.store, &self.chunks, &mut self.chunk).continue_value()
    }

    fn checked<T>(&self, replica: &Replica, read: Result<T, StorageError>) -> Option<T> {
        let Replica { ref point, partition, generation, .. } = *replica;
        if let Err(error) = &read {
            self.store.backup_read_failed(point, (partition, generation), error);
        }
        read.ok()
    }
}

impl Replica {
    /// Returns the keys of the next events with their memory use, and advances `after` past those events.
    fn next_keys(&self, after: &mut Version) -> Result<(BTreeSet<Bytes>, usize), StorageError> {
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        while *after < self.state.version && bytes < KEY_BYTES_MAX {
            let events =
                self.point.events(self.partition, self.generation, *after, EVENTS_PER_STEP)?;
            *after = events.get(EVENTS_PER_STEP - 1).map_or(self.state.version, |it| it.version);
            for key in events.into_iter().map(|it| it.key).filter(|it| !it.is_empty()) {
                let size = key.len() + KEY_OVERHEAD_BYTES;
                bytes += if keys.insert(key) { size } else { 0 };
            }
        }
        Ok((keys, bytes))
    }
}
