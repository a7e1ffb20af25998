//! Serves chunks of this node's snapshots to other nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::cluster::TransferLimits;
use kvcore::rebuild::RowQuery;
use kvcore::{Event, GroupId, Rejection, SnapshotId};
use metrics::{counter, gauge};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId};
use storage::snapshot::{ChunkError, Snapshots};
use storage::{Database, ReadRowsError, chain};
use tokio::sync::watch;

use super::limits::voter_limits;
use super::memory::chunk_memory;
use super::throttle::{Direction, Throttle};
use crate::core_handle::CoreHandle;
use crate::rpc::messages::PeerResponse;
use crate::runtime::memory::Pool;
use crate::runtime::threads::Threads;
use crate::transport::Responder;
use crate::view::ViewHandle;

/// The most concurrent chunk reads for all receivers, if the memory allows.
const SERVED_MAX: usize = 4;
/// The size of a chunk without a large value.
const TYPICAL_CHUNK_BYTES: usize = 1 << 20;
/// A receiver that has requested nothing for this long stops counting toward the concurrency limit.
/// It also stops counting once it has fetched the last chunk.
const RECEIVER_IDLE_MAX: Duration = Duration::from_secs(5);
/// How long a request waits for the budget before it is rejected as throttled. Shorter than the
/// receiver's chunk timeout.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(2);

/// Fault injection for tests: flips a bit in each of the first N chunks that are served.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkFault(Arc<AtomicU32>);

impl ChunkFault {
    pub fn new(chunks: u32) -> Self {
        Self(Arc::new(AtomicU32::new(chunks)))
    }

    fn apply(&self, bytes: Bytes) -> Bytes {
        let left = |left: u32| left.checked_sub(1);
        if self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, left).is_err() {
            return bytes;
        }
        let mut corrupt = bytes.to_vec();
        let middle = corrupt.len() / 2;
        if let Some(byte) = corrupt.get_mut(middle) {
            *byte ^= 1;
        }
        corrupt.into()
    }
}

/// The time of the last chunk request of each outgoing transfer.
type Receivers = HashMap<(NodeId, GroupId), Instant>;

/// Serves chunks of this node's snapshots. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotSource {
    snapshots: Snapshots,
    core: CoreHandle,
    threads: Threads,
    views: ViewHandle,
    /// The budget for the moves of plans.
    moves: SendBudget,
    /// The budget for restoring voters that are behind or lost.
    voters: SendBudget,
    memory: Pool,
    /// The size of the largest recent chunk. A chunk's size is known only once it has been read.
    chunk_bytes: Arc<AtomicUsize>,
    fault: ChunkFault,
}

/// The resources that transfers of one kind share.
#[derive(Clone, Debug)]
struct SendBudget {
    throttle: Arc<Throttle>,
    limits: watch::Receiver<TransferLimits>,
    receivers: Arc<Mutex<Receivers>>,
}

impl SnapshotSource {
    pub fn new(
        snapshots: Snapshots,
        core: CoreHandle,
        threads: Threads,
        views: ViewHandle,
        limits: watch::Receiver<TransferLimits>,
        fault: ChunkFault,
    ) -> Self {
        Self {
            memory: chunk_memory(core.memory()),
            chunk_bytes: Arc::default(),
            snapshots,
            core,
            threads,
            views,
            moves: SendBudget::new(limits),
            voters: SendBudget::new(voter_limits()),
            fault,
        }
    }

    /// Responds with a chunk, and reports the transfer's progress to the core.
    pub async fn serve(
        self,
        to: NodeId,
        group: GroupId,
        id: SnapshotId,
        number: u32,
        responder: Responder,
    ) {
        let budget =
            if self.views.restores_redundancy(to, group) { &self.voters } else { &self.moves };
        if !budget.admit(to, group) {
            responder.reject(Rejection::TransferLimit);
            return;
        }

        let reservation = async {
            // Throttle first: a request that waits for its rate limit must not hold memory that
            // other reads need.
            budget.throttle.acquire(0).await;
            let least = TYPICAL_CHUNK_BYTES.max(self.memory.limit() / SERVED_MAX);
            self.memory.reserve_in_order(least.max(self.chunk_bytes.load(Ordering::Relaxed))).await
        };
        let Ok(mut reserved) = tokio::time::timeout(BUDGET_TIMEOUT, reservation).await else {
            responder.reject(Rejection::TransferLimit);
            return;
        };

        let snapshots = self.snapshots.clone();
        let read = self.threads.run(move || snapshots.chunk(id, number)).await;
        let has_more = matches!(&read, Ok(Ok(chunk)) if !chunk.last);
        if !has_more {
            budget.with_receivers(|receivers| receivers.remove(&(to, group)));
            self.expire_idle();
        }

        match read {
            Ok(Ok(chunk)) => {
                reserved.cover(chunk.bytes.len());
                let recent = self.chunk_bytes.load(Ordering::Relaxed) / 8 * 7;
                self.chunk_bytes.store(recent.max(chunk.bytes.len()), Ordering::Relaxed);

                let sent = chunk.bytes.len() as u64;
                budget.throttle.charge(sent);
                counter!("ringkv_snapshot_sent_bytes_total").increment(sent);
                responder.respond(PeerResponse::Chunk(self.fault.apply(chunk.bytes)));
                self.core.try_deliver(Event::SnapshotChunkSent { group, to });
                // The memory is still reserved, so the next read waits.
                self.core.pacer().pace_transfer(sent).await;
            }
            Ok(Err(error @ (ChunkError::NoSnapshot(_) | ChunkError::NoChunk { .. }))) => {
                let partition = group.label();
                tracing::debug!(%partition, %error, "a chunk of a copy is not served");
                responder.reject(Rejection::NoSnapshot);
            }
            Ok(Err(ChunkError::Storage(error))) => {
                let partition = group.label();
                tracing::warn!(%partition, chunk = number, "cannot read a snapshot to send it: {error}");
                responder.reject(Rejection::NoSnapshot);
                match error.is_inconclusive() {
                    true => self.snapshots.discard(id),
                    false => self.report_unreadable(group, id, chain(&error)).await,
                }
            }
            Err(_stopping) => responder.reject(Rejection::ShuttingDown),
        }
    }

    /// Drops a snapshot that cannot be read, and reports its generation to the core.
    async fn report_unreadable(&self, group: GroupId, id: SnapshotId, reason: String) {
        let snapshots = self.snapshots.clone();
        let discard = move || {
            let generation = snapshots.generation(id);
            snapshots.discard(id);
            generation
        };
        if let Ok(generation @ Some(_)) = self.threads.run(discard).await {
            self.core.deliver(Event::DataUnreadable { group, generation, reason }).await;
        }
    }

    /// Responds with the rows that a replica can read, for another node's rebuild.
    pub async fn serve_rows(
        self,
        database: Database,
        partition: PartitionId,
        query: RowQuery,
        responder: Responder,
    ) {
        let mut reserved = self.memory.reserve_in_order(TYPICAL_CHUNK_BYTES).await;
        match self.threads.run(move || database.readable_rows(partition, &query)).await {
            Ok(Ok(read)) => {
                let sent = read.page.bytes();
                reserved.cover(sent);
                counter!("ringkv_snapshot_sent_bytes_total").increment(sent as u64);
                responder.respond(PeerResponse::Rows(Some(Box::new(read))));
                self.core.pacer().pace_transfer(sent as u64).await;
            }
            Ok(Err(ReadRowsError::NoReplica | ReadRowsError::Untrusted)) => {
                responder.respond(PeerResponse::Rows(None));
            }
            Ok(Err(error @ (ReadRowsError::Engine(_) | ReadRowsError::Storage(_)))) => {
                tracing::debug!(%partition, "cannot read rows for a rebuild: {}", chain(&error));
                responder.reject(Rejection::NotNow);
            }
            Err(_stopping) => responder.reject(Rejection::ShuttingDown),
        }
    }

    /// Forgets idle receivers, and updates the gauge of running transfers. Otherwise only a request
    /// would do that.
    pub fn expire_idle(&self) {
        let count = |budget: &SendBudget| budget.with_receivers(|receivers| receivers.len());
        let running = count(&self.moves) + count(&self.voters);
        gauge!("ringkv_copies_running", "direction" => "out").set(running as f64);
    }
}

impl SendBudget {
    fn new(limits: watch::Receiver<TransferLimits>) -> Self {
        let throttle = Arc::new(Throttle::new(Direction::Out, limits.clone()));
        Self { throttle, limits, receivers: Arc::default() }
    }

    /// Removes the idle receivers, and runs `work` on the rest.
    fn with_receivers<T>(&self, work: impl FnOnce(&mut Receivers) -> T) -> T {
        let now = Instant::now();
        let mut receivers = self.receivers.lock();
        receivers.retain(|_, last| now.duration_since(*last) < RECEIVER_IDLE_MAX);
        work(&mut receivers)
    }

    /// Admits a transfer if it is already being served, or if the concurrency limit allows another.
    fn admit(&self, to: NodeId, group: GroupId) -> bool {
        let allowed = self.limits.borrow().moves_per_node as usize;
        self.with_receivers(|receivers| {
            let admitted = receivers.contains_key(&(to, group)) || receivers.len() < allowed;
            if admitted {
                receivers.insert((to, group), Instant::now());
            }
            admitted
        })
    }
}
