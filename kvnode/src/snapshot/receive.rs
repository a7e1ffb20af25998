//! Receives snapshots from other nodes.
//!
//! A broken connection loses only the chunks in flight. If the source is unreachable for too long,
//! the attempt ends and the core decides what happens next. The chunks received so far are kept.
//!
//! A transfer proceeds in short rounds. Before each round it waits for disk space, then for memory.
//! It never waits for either while it holds memory, so transfers take turns and cannot deadlock.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use kvadmin::view::View;
use kvcore::cluster::{Health, TransferLimits};
use kvcore::message::TransferFailure;
use kvcore::rebuild::Task;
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

use super::disk::{Allowance, DiskClaims, disk_bytes_left};
use super::limits::{Slots, voter_limits};
use super::memory::chunk_memory;
use super::queues::SourceQueues;
use super::rebuild::Rebuilds;
use super::saved_rows::Replacement;
use super::stalled::StalledSources;
use super::throttle::{Direction, Throttle};
use crate::core_handle::CoreHandle;
use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::memory::Pool;
use crate::runtime::threads::{Stopping, Threads};
use crate::transport::{CallError, NotSent, Peers};
use crate::view::ViewHandle;

/// The most chunk requests in flight, if the memory allows.
const WINDOW: usize = 3;
/// A round requests no further chunk after this time, so that the next transfer gets the memory.
const ROUND: Duration = Duration::from_millis(500);
/// Bounds on the memory that is reserved for a chunk, whatever size the source announces.
const CHUNK_BYTES_MIN: usize = 64 << 10;
const CHUNK_BYTES_MAX: usize = 32 << 20;
/// An attempt ends if a chunk takes longer. Time in which this node or the source waits for its
/// budget does not count.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// A source that is unreachable for this long is considered down, not restarting. Another source
/// takes over.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between attempts to fetch a chunk.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The most retries for a chunk that arrives corrupt.
const CORRUPT_RETRIES_MAX: u32 = 3;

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
    fetcher: Fetcher,
    rebuilds: Rebuilds,
    runtime: Handle,
    running: HashMap<GroupId, (Generation, AbortHandle)>,
}

#[derive(Clone, Debug)]
struct Fetcher {
    parts: ReceiverParts,
    /// The budget for the moves of plans.
    moves: ReceiveBudget,
    /// The budget for restoring voters that are behind or lost.
    voters: ReceiveBudget,
    /// The transfers to replicas that no plan has admitted.
    queues: SourceQueues,
    claims: DiskClaims,
    failures: LogOnce<NodeId>,
}

/// The resources that transfers of one kind share.
#[derive(Clone, Debug)]
struct ReceiveBudget {
    slots: Slots,
    memory: Pool,
    throttle: Arc<Throttle>,
    /// Each kind has its own probes, because a paused move would hold a shared probe and block
    /// voters.
    stalled: StalledSources,
}

impl ReceiveBudget {
    fn new(limits: watch::Receiver<TransferLimits>, core: &CoreHandle) -> Self {
        let throttle = Arc::new(Throttle::new(Direction::In, limits.clone()));
        let memory = chunk_memory(core.memory());
        Self { slots: Slots::new(limits), memory, throttle, stalled: StalledSources::default() }
    }
}

/// One incoming transfer.
#[derive(Clone, Debug)]
struct Transfer {
    group: GroupId,
    source: NodeId,
    id: SnapshotId,
    generation: Generation,
    /// The average size of a chunk.
    chunk_bytes: u64,
    budget: ReceiveBudget,
    allowance: Allowance,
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
pub(super) enum ReceiveError {
    #[error("the snapshot is no longer available on the source node")]
    NoSnapshot { is_started: bool },
    #[error("no chunk received for {} s; last attempt: {last}", CHUNK_TIMEOUT.as_secs())]
    Stalled { last: String },
    #[error("the source node is down")]
    SourceDown,
    #[error("not enough free disk space for the snapshot")]
    DiskFull,
    #[error("cannot determine the free disk space")]
    DiskUnknown(#[source] io::Error),
    #[error("cannot save the records that the snapshot would replace")]
    SaveRows(#[source] io::Error),
    #[error("cannot install the snapshot")]
    Install(#[from] InstallError),
    #[error(transparent)]
    Stopping(#[from] Stopping),
    #[error("the membership service has no snapshot chunks")]
    NotAPartition,
}

impl ReceiveError {
    fn into_failure(self) -> TransferFailure {
        match self {
            Self::NoSnapshot { .. } => TransferFailure::SnapshotMissing,
            // A node that is stopping deals with its transfers after the restart.
            Self::Stalled { .. } | Self::SourceDown | Self::Stopping(_) => TransferFailure::Stalled,
            Self::DiskFull => TransferFailure::DiskFull,
            Self::Install(InstallError::Chunk { number, .. }) => {
                TransferFailure::CorruptChunk { chunk: number }
            }
            Self::Install(ref error) if is_out_of_space(error) => TransferFailure::DiskFull,
            Self::Install(_) | Self::SaveRows(_) | Self::DiskUnknown(_) | Self::NotAPartition => {
                TransferFailure::storage(chain(&self))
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
        | InstallError::AfterEnd
        | InstallError::Failed => false,
    }
}

impl SnapshotReceiver {
    /// Creates a receiver. Must be called within the tokio runtime on which the transfers run.
    pub fn new(parts: ReceiverParts, limits: watch::Receiver<TransferLimits>) -> Self {
        let fetcher = Fetcher {
            moves: ReceiveBudget::new(limits, &parts.core),
            voters: ReceiveBudget::new(voter_limits(), &parts.core),
            queues: SourceQueues::default(),
            claims: DiskClaims::new(parts.database.clone(), Arc::clone(&parts.disk)),
            failures: LogOnce::default(),
            parts,
        };
        let rebuilds = Rebuilds::new(fetcher.parts.clone(), fetcher.claims.clone());
        Self { fetcher, rebuilds, runtime: Handle::current(), running: HashMap::new() }
    }

    /// Creates a receiver for another shard, which shares the same budgets.
    pub fn for_another_shard(&self) -> Self {
        Self {
            fetcher: self.fetcher.clone(),
            rebuilds: self.rebuilds.clone(),
            runtime: self.runtime.clone(),
            running: HashMap::new(),
        }
    }

    /// Starts a transfer, and aborts any earlier transfer of the same group.
    pub fn receive(
        &mut self,
        group: GroupId,
        manifest: SnapshotManifest,
        generation: Generation,
        allowance: Allowance,
    ) {
        let fetcher = self.fetcher.clone();
        self.start(group, generation, async move {
            let source = manifest.source;
            let result = Box::pin(fetcher.run(group, manifest, generation, allowance)).await;
            fetcher.log_result(group, source, result.as_ref().err());
            let outcome = result.map_err(ReceiveError::into_failure);
            let event = Event::SnapshotReceived { group, generation, outcome };
            fetcher.parts.core.deliver(event).await;
        });
    }

    /// Starts a rebuild, and aborts any earlier transfer of the same group.
    pub fn rebuild(&mut self, task: Task) {
        let group = GroupId::of_partition(task.partition);
        self.start(group, task.generation, self.rebuilds.clone().run(task));
    }

    fn start(
        &mut self,
        group: GroupId,
        generation: Generation,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        if let Some((_, earlier)) = self.running.remove(&group) {
            earlier.abort();
        }
        let task = self.runtime.spawn(work);
        self.running.retain(|_, (_, task)| !task.is_finished());
        self.running.insert(group, (generation, task.abort_handle()));
    }

    /// Aborts the transfer into a generation that is not needed any more.
    pub fn cancel(&mut self, group: GroupId, generation: Generation) {
        if self.running.get(&group).is_some_and(|(current, _)| *current == generation)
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

impl Fetcher {
    async fn run(
        &self,
        group: GroupId,
        manifest: SnapshotManifest,
        generation: Generation,
        allowance: Allowance,
    ) -> Result<(), ReceiveError> {
        let partition: PartitionId = group.partition().ok_or(ReceiveError::NotAPartition)?;
        let restores = self.parts.views.restores_redundancy(self.parts.node, group);
        let budget = if restores { &self.voters } else { &self.moves };
        let _turn = match self.parts.views.is_member(self.parts.node, group) {
            true => Some(self.queues.admit(manifest.source, manifest.bytes).await),
            false => None,
        };
        let (_slot, probe) = budget.stalled.admit(manifest.source, &budget.slots).await;
        let _running = Running::new();

        let bytes = manifest.bytes;
        let full_chunk = self.parts.database.settings().snapshot_chunk_bytes as u64;
        let chunk_bytes = full_chunk.min(bytes / WINDOW as u64);
        let transfer = Transfer {
            group,
            source: manifest.source,
            id: manifest.id,
            generation,
            chunk_bytes,
            budget: budget.clone(),
            allowance,
            is_probe: probe.is_some(),
        };

        let mut claim = self.claims.admit(partition, bytes, allowance, &self.parts.threads).await?;
        let replacement = Replacement { partition, generation, state: manifest.state };
        let database = self.parts.database.clone();
        let begin = move || SnapshotInstaller::begin(&database, manifest, partition, generation);
        let mut installer = self.parts.threads.run(begin).await??;
        let first = installer.resume_point();

        let partition = group.label();
        let from = self.parts.peers.name_of(transfer.source);
        tracing::debug!(%partition, %from, bytes, first, "copying");
        self.report_progress(&transfer, &installer);

        let mut forecast =
            Forecast { chunk_bytes: chunk_bytes as usize, is_uncertain: bytes > full_chunk };
        while !installer.is_complete() {
            let next = installer.resume_point();
            if next > 0 {
                let left = disk_bytes_left(bytes, installer.bytes(), installer.bytes_on_disk());
                claim = claim.wait_for(left, &self.parts.threads).await?;
            }
            installer = Box::pin(self.round(&transfer, installer, &mut forecast)).await?;
            if installer.resume_point() == next {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }

        drop(claim);
        let bytes = installer.bytes();
        self.parts.threads.run(move || installer.finish()).await??;

        let ReceiverParts { database, disk, .. } = self.parts.clone();
        let save = move || replacement.save_differing_rows(&database, &disk);
        self.parts.threads.run(save).await?.map_err(ReceiveError::SaveRows)?;
        tracing::debug!(%partition, %from, bytes, "copied");
        Ok(())
    }

    /// Reserves memory, and installs chunks until [`ROUND`] has passed, a chunk outgrows the
    /// forecast, or the source is busy.
    async fn round(
        &self,
        transfer: &Transfer,
        mut installer: SnapshotInstaller,
        forecast: &mut Forecast,
    ) -> Result<SnapshotInstaller, ReceiveError> {
        let ReceiveBudget { memory, stalled, .. } = &transfer.budget;
        let expected = forecast.chunk_bytes.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        let window = (memory.limit() / expected).clamp(1, WINDOW);

        let is_probing = transfer.is_probe && stalled.contains(transfer.source);
        let mut reserved = match is_probing {
            // Transfers from other sources must not wait for this one.
            true => memory.root().charge(expected),
            false => memory.reserve_in_order(window * expected).await,
        };
        if !is_probing && stalled.contains(transfer.source) {
            let last = "another transfer from this node timed out".to_owned();
            return Err(ReceiveError::Stalled { last });
        }

        let first = installer.resume_point();
        let end = if is_probing || forecast.is_uncertain { first + 1 } else { u32::MAX };
        let until = Instant::now() + ROUND;
        let mut next = first;
        let mut largest = 0_usize;
        let mut fetches = FuturesOrdered::new();
        forecast.is_uncertain = false;

        while !installer.is_complete() {
            let may_continue = next == first || (Instant::now() < until && largest <= 2 * expected);
            while may_continue && next < end && fetches.len() < window {
                fetches.push_back(self.fetch(transfer, next));
                next += 1;
            }

            let Some(fetched) = fetches.next().await else { break };
            let Some(chunk) = fetched? else {
                forecast.is_uncertain = true;
                break;
            };

            let number = installer.resume_point();
            let received = chunk.len();
            largest = largest.max(received);
            reserved.cover(received);
            installer = self.add(transfer, installer, number, chunk).await?;
            self.report_progress(transfer, &installer);
            self.parts.core.pacer().pace_transfer(received as u64).await;
        }

        if largest > 0 {
            forecast.chunk_bytes = largest.max(expected / 2);
        }
        Ok(installer)
    }

    /// Logs a failed transfer. Repeats of the same failure from the same source are logged at debug
    /// level.
    fn log_result(&self, group: GroupId, source: NodeId, error: Option<&ReceiveError>) {
        let Some(error) = error else {
            self.failures.succeeded(&source);
            return;
        };
        let partition = group.label();
        let from = self.parts.peers.name_of(source);
        // A leader releases the snapshot of a transfer that waits for its turn.
        let is_expected = matches!(error, ReceiveError::NoSnapshot { is_started: false });
        let error = chain(error);
        if !is_expected && self.failures.failed(source, &error) {
            tracing::warn!(%partition, %from, "snapshot transfer failed: {error}");
        } else {
            tracing::debug!(%partition, %from, "snapshot transfer failed: {error}");
        }
    }

    fn report_progress(&self, transfer: &Transfer, installer: &SnapshotInstaller) {
        let generation = transfer.generation;
        let bytes = installer.bytes();
        self.parts.core.try_deliver(Event::SnapshotChunkReceived {
            group: transfer.group,
            generation,
            bytes,
        });
    }

    /// Adds a chunk, and fetches it again if it is corrupt.
    async fn add(
        &self,
        transfer: &Transfer,
        mut installer: SnapshotInstaller,
        number: u32,
        mut chunk: Bytes,
    ) -> Result<SnapshotInstaller, ReceiveError> {
        let mut attempts = 0;
        loop {
            let disk = Arc::clone(&self.parts.disk);
            let allowance = transfer.allowance;
            let add_chunk = move || {
                let added = reject_full_disk(&disk, allowance)
                    .and_then(|()| installer.add_chunk(number, &chunk).map_err(ReceiveError::from));
                (installer, added)
            };
            let added;
            (installer, added) = self.parts.threads.run(add_chunk).await?;

            match added {
                Ok(()) => return Ok(installer),
                Err(ReceiveError::Install(InstallError::Chunk { source, .. }))
                    if attempts < CORRUPT_RETRIES_MAX =>
                {
                    let partition = transfer.group.label();
                    let from = self.parts.peers.name_of(transfer.source);
                    tracing::warn!(%partition, %from, chunk = number, "corrupt chunk: {source}");
                    counter!("ringkv_copy_damaged_chunks_total").increment(1);

                    attempts += 1;
                    chunk = loop {
                        match self.fetch(transfer, number).await? {
                            Some(chunk) => break chunk,
                            None => tokio::time::sleep(RETRY_PAUSE).await,
                        }
                    };
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Fetches one chunk, and retries across reconnections. Returns `None` if the source has no
    /// budget for it now.
    async fn fetch(&self, transfer: &Transfer, number: u32) -> Result<Option<Bytes>, ReceiveError> {
        let Transfer { group, source, id, chunk_bytes, .. } = *transfer;
        let ReceiveBudget { throttle, stalled, .. } = &transfer.budget;
        let mut stalled_for = Duration::ZERO;
        let mut unreachable_for = Duration::ZERO;
        loop {
            throttle.acquire(chunk_bytes).await;
            let request = PeerRequest::SnapshotChunk { group, id, number };
            let sent_at = Instant::now();
            let deadline = sent_at + (CHUNK_TIMEOUT - stalled_for);
            let call = self.parts.peers.call_in_bulk(source, request, deadline);

            let is_down =
                |view: &View| view.node(source).is_none_or(|node| node.health == Health::Down);
            let response = tokio::select! {
                response = call => response,
                _ = self.parts.views.wait_until(is_down) => return Err(ReceiveError::SourceDown),
            };

            let is_unreachable = matches!(response, Err(CallError::NotSent(NotSent::Unreachable)));
            let last = match response {
                Ok(PeerResponse::Chunk(bytes)) => {
                    let received = bytes.len() as u64;
                    throttle.charge(received.saturating_sub(chunk_bytes));
                    throttle.refund(chunk_bytes.saturating_sub(received));
                    counter!("ringkv_snapshot_received_bytes_total").increment(received);
                    stalled.remove(source);
                    return Ok(Some(bytes));
                }
                Ok(PeerResponse::Rejected(Rejection::NoSnapshot)) => {
                    throttle.refund(chunk_bytes);
                    return Err(ReceiveError::NoSnapshot { is_started: number > 0 });
                }
                Ok(PeerResponse::Rejected(Rejection::TransferLimit)) => {
                    throttle.refund(chunk_bytes);
                    return Ok(None);
                }
                Ok(PeerResponse::Rejected(rejection)) => rejection.to_string(),
                Ok(_) => "the response belongs to another request".to_owned(),
                Err(error) => error.to_string(),
            };

            throttle.refund(chunk_bytes);
            tokio::time::sleep(RETRY_PAUSE).await;
            stalled_for += sent_at.elapsed();
            unreachable_for =
                if is_unreachable { unreachable_for + sent_at.elapsed() } else { Duration::ZERO };

            if unreachable_for >= UNREACHABLE_TIMEOUT {
                return Err(ReceiveError::SourceDown);
            }
            if stalled_for >= CHUNK_TIMEOUT {
                stalled.insert(source);
                return Err(ReceiveError::Stalled { last });
            }
        }
    }
}

/// Fails if a transfer has used up its allowance.
pub(super) fn reject_full_disk(disk: &DiskGuard, allowance: Allowance) -> Result<(), ReceiveError> {
    match allowance.covers(disk, 0).map_err(ReceiveError::DiskUnknown)? {
        true => Ok(()),
        false => Err(ReceiveError::DiskFull),
    }
}
