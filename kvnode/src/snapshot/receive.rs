//! Receives snapshots from other nodes.
//!
//! A broken connection loses only the chunks in flight. If the source is unreachable for too long, the attempt ends and
//! the core decides what happens next. The chunks received so far are kept.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use kvcore::cluster::{CopyLimits, Health};
use kvcore::message::CopyFailure;
use kvcore::snapshot::SnapshotManifest;
use kvcore::{Event, Generation, GroupId, SnapshotId};
use metrics::{counter, gauge};
use placement::{NodeId, PartitionId};
use storage::snapshot::{InstallError, SnapshotInstaller};
use storage::{Database, DiskGuard, chain};
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::limits::{Slots, of_voters};
use super::throttle::{Direction, Throttle};
use crate::core_handle::CoreHandle;
use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerAnswer, PeerRefusal, PeerRequest};
use crate::runtime::threads::{Stopping, Threads};
use crate::transport::{CallError, NotSent, Peers};
use crate::view::{View, ViewHandle};

/// Chunks asked for ahead: with chunks of about a megabyte, the memory of a copy.
const WINDOW: usize = 3;
/// Time for one chunk to come.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// An attempt without a new chunk for this long is given up. Time in which this node or the source
/// waits for its budget does not count.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// A source that refuses connections for this long is gone, not restarting: another one takes over.
const AWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pauses between attempts to get one chunk.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A chunk that arrives damaged is asked for again this often.
const DAMAGE_RETRIES_MAX: u32 = 3;

/// What a receiver works with.
#[derive(Clone, Debug)]
pub(crate) struct ReceiverParts {
    pub node: NodeId,
    pub views: ViewHandle,
    pub peers: Peers,
    pub database: Database,
    pub core: CoreHandle,
    pub threads: Threads,
    pub disk: Arc<DiskGuard>,
}

/// Starts copies for the core. Lives on a shard's thread.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    copier: Copier,
    runtime: Handle,
    running: HashMap<GroupId, (Generation, AbortHandle)>,
}

#[derive(Clone, Debug)]
struct Copier {
    parts: ReceiverParts,
    /// For the moves of plans.
    moves: Budget,
    /// For replicas that vote and fell behind.
    voters: Budget,
    failures: LogOnce<NodeId>,
}

/// What copies of one kind may use together.
#[derive(Clone, Debug)]
struct Budget {
    slots: Slots,
    throttle: Arc<Throttle>,
}

impl Budget {
    fn new(limits: watch::Receiver<CopyLimits>) -> Self {
        let throttle = Arc::new(Throttle::new(Direction::In, limits.clone()));
        Self { slots: Slots::new(limits), throttle }
    }
}

/// One copy.
#[derive(Clone, Debug)]
struct Copy {
    group: GroupId,
    source: NodeId,
    id: SnapshotId,
    /// Bytes of a chunk, on average.
    chunk_bytes: u64,
    throttle: Arc<Throttle>,
}

/// Why an attempt was given up.
#[derive(Debug, Error)]
enum CopyError {
    #[error("the snapshot is no longer available on the source node")]
    Gone,
    #[error("no chunk received for {} s; last attempt: {last}", PROGRESS_TIMEOUT.as_secs())]
    Stalled { last: String },
    #[error("the source node is down")]
    SourceDown,
    #[error("not enough free disk space for the snapshot")]
    DiskFull,
    #[error("cannot determine the free disk space")]
    DiskUnknown(#[source] io::Error),
    #[error("cannot install the snapshot")]
    Install(#[from] InstallError),
    #[error(transparent)]
    Stopping(#[from] Stopping),
    #[error("the membership service has no snapshot chunks")]
    NotAPartition,
}

impl CopyError {
    fn into_failure(self) -> CopyFailure {
        match self {
            Self::Gone => CopyFailure::SourceGone,
            // A node that stops has to do with its copies when it is back.
            Self::Stalled { .. } | Self::SourceDown | Self::Stopping(_) => CopyFailure::Stalled,
            Self::DiskFull => CopyFailure::DiskFull,
            Self::Install(InstallError::Chunk { number, .. }) => {
                CopyFailure::Damaged { chunk: number }
            }
            Self::Install(ref error) if is_out_of_space(error) => CopyFailure::DiskFull,
            Self::Install(_) | Self::DiskUnknown(_) | Self::NotAPartition => {
                CopyFailure::storage(chain(&self))
            }
        }
    }
}

fn is_out_of_space(error: &InstallError) -> bool {
    match error {
        InstallError::Io(error) => error.kind() == io::ErrorKind::StorageFull,
        InstallError::Storage(error) => error.is_out_of_space(),
        InstallError::GenerationInUse { .. }
        | InstallError::OutOfOrder { .. }
        | InstallError::Chunk { .. }
        | InstallError::Incomplete { .. }
        | InstallError::Mismatch
        | InstallError::Failed => false,
    }
}

impl SnapshotReceiver {
    /// A receiver without copies. It must be made within a tokio runtime, on which copies run.
    pub fn new(parts: ReceiverParts, limits: watch::Receiver<CopyLimits>) -> Self {
        let (moves, voters) = (Budget::new(limits), Budget::new(of_voters()));
        let copier = Copier { parts, moves, voters, failures: LogOnce::default() };
        Self { copier, runtime: Handle::current(), running: HashMap::new() }
    }

    /// A receiver for another shard, with the same budgets.
    pub fn another(&self) -> Self {
        Self { copier: self.copier.clone(), runtime: self.runtime.clone(), running: HashMap::new() }
    }

    /// Starts a copy in place of any other of the same group.
    pub fn receive(&mut self, group: GroupId, manifest: SnapshotManifest, generation: Generation) {
        if let Some((_, earlier)) = self.running.remove(&group) {
            earlier.abort();
        }
        let copier = self.copier.clone();
        let task = self.runtime.spawn(async move {
            let source = manifest.source;
            let taken = copier.take(group, manifest, generation).await;
            copier.tell(group, source, taken.as_ref().err());
            let outcome = taken.map_err(CopyError::into_failure);
            let event = Event::SnapshotReceived { group, generation, outcome };
            copier.parts.core.deliver(event).await;
        });
        self.running.retain(|_, (_, task)| !task.is_finished());
        self.running.insert(group, (generation, task.abort_handle()));
    }

    /// Ends the copy into a generation: nobody wants it any more.
    pub fn cancel(&mut self, group: GroupId, generation: Generation) {
        if self.running.get(&group).is_some_and(|(of, _)| *of == generation)
            && let Some((_, task)) = self.running.remove(&group)
        {
            task.abort();
        }
    }
}

impl Drop for SnapshotReceiver {
    fn drop(&mut self) {
        for (_, task) in self.running.values() {
            task.abort();
        }
    }
}

/// Counts a copy among those that run, until it is dropped.
struct Running;

impl Running {
    fn new() -> Self {
        gauge!("ringkv_copies_running", "direction" => "in").increment(1);
        Self
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        gauge!("ringkv_copies_running", "direction" => "in").decrement(1);
    }
}

impl Copier {
    async fn take(
        &self,
        group: GroupId,
        manifest: SnapshotManifest,
        generation: Generation,
    ) -> Result<(), CopyError> {
        let partition: PartitionId = group.partition().ok_or(CopyError::NotAPartition)?;
        let restores = self.parts.views.restores(self.parts.node, group);
        let budget = if restores { &self.voters } else { &self.moves };
        let _slot = budget.slots.take().await;
        let _running = Running::new();
        let bytes = manifest.bytes;
        let full_chunk = self.parts.database.settings().snapshot_chunk_bytes as u64;
        let (chunks, chunk_bytes) = match manifest.is_streamed {
            true => (u32::MAX, full_chunk.min(bytes / WINDOW as u64)),
            false => (manifest.chunks, bytes.div_ceil(u64::from(manifest.chunks.max(1)))),
        };
        let throttle = Arc::clone(&budget.throttle);
        let copy = Copy { group, source: manifest.source, id: manifest.id, chunk_bytes, throttle };
        let (database, disk) = (self.parts.database.clone(), Arc::clone(&self.parts.disk));
        let begin = move || {
            // Before anything is written.
            refuse_full_disk(&disk, 0)?;
            let installer = SnapshotInstaller::begin(&database, manifest, partition, generation)?;
            refuse_full_disk(&disk, bytes.saturating_sub(installer.bytes()))?;
            Ok::<_, CopyError>(installer)
        };
        let mut installer = self.parts.threads.run(begin).await??;
        let first = installer.resume_point();
        let (partition, from) = (group.label(), self.parts.peers.name_of(copy.source));
        tracing::debug!(%partition, %from, bytes, first, "copying");
        self.tell_taken(&copy, generation, &installer);
        let mut fetched = futures_util::stream::iter(first..chunks)
            .map(|number| self.fetch(&copy, number))
            .buffered(WINDOW);
        while !installer.is_complete()
            && let Some(chunk) = fetched.next().await
        {
            let (number, chunk) = (installer.resume_point(), chunk?);
            let received = chunk.len() as u64;
            installer = self.add(&copy, installer, number, chunk).await?;
            self.tell_taken(&copy, generation, &installer);
            self.parts.core.pacer().pace_transfer(received).await;
        }
        drop(fetched);
        let bytes = installer.bytes();
        self.parts.threads.run(move || installer.finish()).await??;
        tracing::debug!(%partition, %from, bytes, "copied");
        Ok(())
    }

    /// Tells of a copy that failed, once for all that fail alike.
    fn tell(&self, group: GroupId, source: NodeId, error: Option<&CopyError>) {
        let Some(error) = error else {
            self.failures.succeeded(&source);
            return;
        };
        let (partition, from) = (group.label(), self.parts.peers.name_of(source));
        let error = chain(error);
        if self.failures.failed(source, &error) {
            tracing::warn!(%partition, %from, "snapshot transfer failed: {error}");
        } else {
            tracing::debug!(%partition, %from, "snapshot transfer failed: {error}");
        }
    }

    fn tell_taken(&self, copy: &Copy, generation: Generation, installer: &SnapshotInstaller) {
        let bytes = installer.bytes();
        self.parts.core.hint(Event::SnapshotTaken { group: copy.group, generation, bytes });
    }

    /// Adds a chunk, and asks for it again if it is damaged.
    async fn add(
        &self,
        copy: &Copy,
        mut installer: SnapshotInstaller,
        number: u32,
        mut chunk: Bytes,
    ) -> Result<SnapshotInstaller, CopyError> {
        let mut attempts = 0;
        loop {
            let disk = Arc::clone(&self.parts.disk);
            let added;
            (installer, added) = self
                .parts
                .threads
                .run(move || {
                    let added = refuse_full_disk(&disk, 0).and_then(|()| {
                        installer.add_chunk(number, &chunk).map_err(CopyError::from)
                    });
                    (installer, added)
                })
                .await?;
            match added {
                Ok(()) => return Ok(installer),
                Err(CopyError::Install(InstallError::Chunk { source, .. }))
                    if attempts < DAMAGE_RETRIES_MAX =>
                {
                    let (partition, from) =
                        (copy.group.label(), self.parts.peers.name_of(copy.source));
                    tracing::warn!(%partition, %from, chunk = number, "corrupt chunk: {source}");
                    counter!("ringkv_copy_damaged_chunks_total").increment(1);
                    attempts += 1;
                    chunk = self.fetch(copy, number).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Gets one chunk, over as many connections as it takes.
    async fn fetch(&self, copy: &Copy, number: u32) -> Result<Bytes, CopyError> {
        let Copy { group, source, id, chunk_bytes, ref throttle } = *copy;
        let mut silent = Duration::ZERO;
        let mut away = Duration::ZERO;
        loop {
            throttle.acquire(chunk_bytes).await;
            let request = PeerRequest::SnapshotChunk { group, id, number };
            let asked = Instant::now();
            let call = self.parts.peers.call_in_bulk(source, request, asked + CHUNK_TIMEOUT);
            let is_down =
                |view: &View| view.node(source).is_none_or(|it| it.health == Health::Down);
            let answer = tokio::select! {
                answer = call => answer,
                _ = self.parts.views.wait_until(is_down) => return Err(CopyError::SourceDown),
            };
            let is_away = matches!(answer, Err(CallError::NotSent(NotSent::Unreachable)));
            let last = match answer {
                Ok(PeerAnswer::Chunk(bytes)) => {
                    let received = bytes.len() as u64;
                    throttle.charge(received.saturating_sub(chunk_bytes));
                    throttle.refund(chunk_bytes.saturating_sub(received));
                    counter!("ringkv_snapshot_received_bytes_total").increment(received);
                    return Ok(bytes);
                }
                Ok(PeerAnswer::Refused(PeerRefusal::NoSnapshot)) => return Err(CopyError::Gone),
                Ok(PeerAnswer::Refused(refusal)) => {
                    if refusal == PeerRefusal::CopyBudget {
                        // It lives, and will serve.
                        silent = Duration::ZERO;
                    }
                    refusal.to_string()
                }
                Ok(_) => "the response belongs to another request".to_owned(),
                Err(error) => error.to_string(),
            };
            throttle.refund(chunk_bytes);
            tokio::time::sleep(RETRY_PAUSE).await;
            silent += asked.elapsed();
            away = if is_away { away + asked.elapsed() } else { Duration::ZERO };
            if away >= AWAY_TIMEOUT {
                return Err(CopyError::SourceDown);
            }
            if silent >= PROGRESS_TIMEOUT {
                return Err(CopyError::Stalled { last });
            }
        }
    }
}

/// Refuses if the disk guard says that there is no room, now or after so many bytes more.
fn refuse_full_disk(disk: &DiskGuard, bytes: u64) -> Result<(), CopyError> {
    match disk.has_room_for(bytes).map_err(CopyError::DiskUnknown)? {
        true => Ok(()),
        false => Err(CopyError::DiskFull),
    }
}
