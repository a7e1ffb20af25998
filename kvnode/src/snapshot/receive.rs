//! Receives snapshots from other nodes.
//!
//! A broken connection loses only the chunks in flight. If the source is unreachable for too long, the attempt ends and
//! the core decides what happens next. The chunks received so far are kept.
//!
//! A transfer proceeds in short rounds. Before each round it waits for disk space, then for memory. It never waits for
//! either while it holds memory, so transfers take turns and cannot deadlock.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use kvcore::cluster::{CopyLimits, Health};
use kvcore::message::CopyFailure;
use kvcore::snapshot::SnapshotManifest;
use kvcore::{Event, Generation, GroupId, Rejection, SnapshotId};
use metrics::{counter, gauge};
use placement::{NodeId, PartitionId};
use storage::snapshot::{InstallError, SnapshotInstaller};
use storage::{Database, DiskGuard, chain};
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::disk::{DiskClaims, disk_bytes_left};
use super::limits::{Slots, of_voters};
use super::memory::ChunkMemory;
use super::stalled::StalledSources;
use super::throttle::{Direction, Throttle};
use crate::core_handle::CoreHandle;
use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerAnswer, PeerRequest};
use crate::runtime::threads::{Stopping, Threads};
use crate::transport::{CallError, NotSent, Peers};
use crate::view::{View, ViewHandle};

/// The most chunk requests in flight, if the memory allows.
const WINDOW: usize = 3;
/// A round requests no further chunk after this time, so that the next transfer gets the memory.
const ROUND: Duration = Duration::from_millis(500);
/// Bounds on the memory that is reserved for a chunk, whatever size the source announces.
const CHUNK_BYTES_MIN: usize = 64 << 10;
const CHUNK_BYTES_MAX: usize = 32 << 20;
/// An attempt ends if a chunk takes longer. Time in which this node or the source waits for its budget does not count.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// A source that is unreachable for this long is considered down, not restarting. Another source takes over.
const AWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between attempts to fetch a chunk.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The most retries for a chunk that arrives corrupt.
const DAMAGE_RETRIES_MAX: u32 = 3;

/// The dependencies of a `SnapshotReceiver`.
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

/// Starts incoming transfers for the core. Owned by a shard's thread.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    copier: Copier,
    runtime: Handle,
    running: HashMap<GroupId, (Generation, AbortHandle)>,
}

#[derive(Clone, Debug)]
struct Copier {
    parts: ReceiverParts,
    /// The budget for the moves of plans.
    moves: Budget,
    /// The budget for restoring voters that are behind or lost.
    voters: Budget,
    claims: DiskClaims,
    failures: LogOnce<NodeId>,
}

/// The resources that transfers of one kind share.
#[derive(Clone, Debug)]
struct Budget {
    slots: Slots,
    memory: ChunkMemory,
    throttle: Arc<Throttle>,
    /// Each kind has its own probes, because a paused move would hold a shared probe and block voters.
    stalled: StalledSources,
}

impl Budget {
    fn new(limits: watch::Receiver<CopyLimits>, core: &CoreHandle) -> Self {
        let throttle = Arc::new(Throttle::new(Direction::In, limits.clone()));
        let memory = ChunkMemory::share_of(core.memory());
        Self { slots: Slots::new(limits), memory, throttle, stalled: StalledSources::default() }
    }
}

/// One incoming transfer.
#[derive(Clone, Debug)]
struct Copy {
    group: GroupId,
    source: NodeId,
    id: SnapshotId,
    generation: Generation,
    /// An upper bound on the number of chunks.
    chunks: u32,
    /// The average size of a chunk.
    chunk_bytes: u64,
    budget: Budget,
    /// Whether this is the single transfer that retries a stalled source.
    is_probe: bool,
}

/// The estimates for the next round of a transfer.
#[derive(Clone, Copy, Debug)]
struct Forecast {
    chunk_bytes: usize,
    /// The round requests a single chunk: the size of chunks is unknown, or the source is busy.
    is_uncertain: bool,
}

/// The reason why a transfer attempt failed.
#[derive(Debug, Error)]
pub(super) enum CopyError {
    #[error("the snapshot is no longer available on the source node")]
    Gone,
    #[error("no chunk received for {} s; last attempt: {last}", CHUNK_TIMEOUT.as_secs())]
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
            // A node that is stopping deals with its transfers after the restart.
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
    /// Creates a receiver. Must be called within the tokio runtime on which the transfers run.
    pub fn new(parts: ReceiverParts, limits: watch::Receiver<CopyLimits>) -> Self {
        let copier = Copier {
            moves: Budget::new(limits, &parts.core),
            voters: Budget::new(of_voters(), &parts.core),
            claims: DiskClaims::new(parts.database.clone(), Arc::clone(&parts.disk)),
            failures: LogOnce::default(),
            parts,
        };
        Self { copier, runtime: Handle::current(), running: HashMap::new() }
    }

    /// Creates a receiver for another shard, which shares the same budgets.
    pub fn another(&self) -> Self {
        Self { copier: self.copier.clone(), runtime: self.runtime.clone(), running: HashMap::new() }
    }

    /// Starts a transfer, and aborts any earlier transfer of the same group.
    pub fn receive(&mut self, group: GroupId, manifest: SnapshotManifest, generation: Generation) {
        if let Some((_, earlier)) = self.running.remove(&group) {
            earlier.abort();
        }
        let copier = self.copier.clone();
        let task = self.runtime.spawn(async move {
            let source = manifest.source;
            let taken = Box::pin(copier.take(group, manifest, generation)).await;
            copier.tell(group, source, taken.as_ref().err());
            let outcome = taken.map_err(CopyError::into_failure);
            let event = Event::SnapshotReceived { group, generation, outcome };
            copier.parts.core.deliver(event).await;
        });
        self.running.retain(|_, (_, task)| !task.is_finished());
        self.running.insert(group, (generation, task.abort_handle()));
    }

    /// Aborts the transfer into a generation that is not needed any more.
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

/// Counts a transfer in the gauge of running transfers until it is dropped.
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
        let (_slot, probe) = budget.stalled.admit(manifest.source, &budget.slots).await;
        let _running = Running::new();
        let bytes = manifest.bytes;
        let full_chunk = self.parts.database.settings().snapshot_chunk_bytes as u64;
        let (chunks, chunk_bytes) = match manifest.is_streamed {
            true => (u32::MAX, full_chunk.min(bytes / WINDOW as u64)),
            false => (manifest.chunks, bytes.div_ceil(u64::from(manifest.chunks.max(1)))),
        };
        let copy = Copy {
            group,
            source: manifest.source,
            id: manifest.id,
            generation,
            chunks,
            chunk_bytes,
            budget: budget.clone(),
            is_probe: probe.is_some(),
        };
        let mut claim = self.claims.admit(partition, bytes, &self.parts.threads).await?;
        let database = self.parts.database.clone();
        let begin = move || SnapshotInstaller::begin(&database, manifest, partition, generation);
        let mut installer = self.parts.threads.run(begin).await??;
        let first = installer.resume_point();
        let (partition, from) = (group.label(), self.parts.peers.name_of(copy.source));
        tracing::debug!(%partition, %from, bytes, first, "copying");
        self.tell_taken(&copy, &installer);
        let mut forecast =
            Forecast { chunk_bytes: chunk_bytes as usize, is_uncertain: bytes > full_chunk };
        while !installer.is_complete() && installer.resume_point() < chunks {
            let next = installer.resume_point();
            if next > 0 {
                let left = disk_bytes_left(bytes, installer.bytes(), installer.bytes_on_disk());
                claim = claim.wait_for(left, &self.parts.threads).await?;
            }
            installer = Box::pin(self.round(&copy, installer, &mut forecast)).await?;
            if installer.resume_point() == next {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        drop(claim);
        let bytes = installer.bytes();
        self.parts.threads.run(move || installer.finish()).await??;
        tracing::debug!(%partition, %from, bytes, "copied");
        Ok(())
    }

    /// Reserves memory, and installs chunks until [`ROUND`] has passed, a chunk outgrows the forecast, or the source is
    /// busy.
    async fn round(
        &self,
        copy: &Copy,
        mut installer: SnapshotInstaller,
        forecast: &mut Forecast,
    ) -> Result<SnapshotInstaller, CopyError> {
        let Budget { memory, stalled, .. } = &copy.budget;
        let expected = forecast.chunk_bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        let window = (memory.limit() / expected).clamp(1, WINDOW);
        let is_probing = copy.is_probe && stalled.contains(copy.source);
        let mut reserved = match is_probing {
            // Transfers from other sources must not wait for this one.
            true => memory.charge(expected),
            false => memory.reserve(window * expected).await,
        };
        if !is_probing && stalled.contains(copy.source) {
            let last = "another transfer from this node timed out".to_owned();
            return Err(CopyError::Stalled { last });
        }
        let first = installer.resume_point();
        let end = if is_probing || forecast.is_uncertain { first + 1 } else { copy.chunks };
        let (until, mut next, mut largest) = (Instant::now() + ROUND, first, 0_usize);
        let mut fetches = FuturesOrdered::new();
        forecast.is_uncertain = false;
        while !installer.is_complete() {
            let may_continue = next == first || (Instant::now() < until && largest <= 2 * expected);
            while may_continue && next < end && fetches.len() < window {
                fetches.push_back(self.fetch(copy, next));
                next += 1;
            }
            let Some(fetched) = fetches.next().await else { break };
            let Some(chunk) = fetched? else {
                forecast.is_uncertain = true;
                break;
            };
            let (number, received) = (installer.resume_point(), chunk.len());
            largest = largest.max(received);
            reserved.cover(received);
            installer = self.add(copy, installer, number, chunk).await?;
            self.tell_taken(copy, &installer);
            self.parts.core.pacer().pace_transfer(received as u64).await;
        }
        if largest > 0 {
            forecast.chunk_bytes = largest.max(expected / 2);
        }
        Ok(installer)
    }

    /// Logs a failed transfer. Repeats of the same failure from the same source are logged at debug level.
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

    fn tell_taken(&self, copy: &Copy, installer: &SnapshotInstaller) {
        let (generation, bytes) = (copy.generation, installer.bytes());
        self.parts.core.hint(Event::SnapshotTaken { group: copy.group, generation, bytes });
    }

    /// Adds a chunk, and fetches it again if it is corrupt.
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
                    let added = refuse_full_disk(&disk).and_then(|()| {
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
                    chunk = loop {
                        match self.fetch(copy, number).await? {
                            Some(chunk) => break chunk,
                            None => tokio::time::sleep(RETRY_PAUSE).await,
                        }
                    };
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Fetches one chunk, and retries across reconnections. Returns `None` if the source has no budget for it now.
    async fn fetch(&self, copy: &Copy, number: u32) -> Result<Option<Bytes>, CopyError> {
        let Copy { group, source, id, chunk_bytes, .. } = *copy;
        let Budget { throttle, stalled, .. } = &copy.budget;
        let mut silent = Duration::ZERO;
        let mut away = Duration::ZERO;
        loop {
            throttle.acquire(chunk_bytes).await;
            let request = PeerRequest::SnapshotChunk { group, id, number };
            let asked = Instant::now();
            let call =
                self.parts.peers.call_in_bulk(source, request, asked + (CHUNK_TIMEOUT - silent));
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
                    stalled.remove(source);
                    return Ok(Some(bytes));
                }
                Ok(PeerAnswer::Refused(Rejection::NoSnapshot)) => return Err(CopyError::Gone),
                Ok(PeerAnswer::Refused(Rejection::CopyBudget)) => {
                    throttle.refund(chunk_bytes);
                    return Ok(None);
                }
                Ok(PeerAnswer::Refused(refusal)) => refusal.to_string(),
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
            if silent >= CHUNK_TIMEOUT {
                stalled.insert(source);
                return Err(CopyError::Stalled { last });
            }
        }
    }
}

/// Fails if the disk has reached its reserve.
fn refuse_full_disk(disk: &DiskGuard) -> Result<(), CopyError> {
    match disk.has_room_for(0).map_err(CopyError::DiskUnknown)? {
        true => Ok(()),
        false => Err(CopyError::DiskFull),
    }
}
