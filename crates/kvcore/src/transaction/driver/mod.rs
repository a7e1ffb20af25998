//! Runs transactions on the node that has received them.
//!
//! The driver decides what to send, how long to wait and when to retry. The [`Cluster`] finds the
//! leaders and carries the calls.
//!
//! - `commit`: two-phase commit and reservations.
//! - `latches`: the queues in which transactions wait before they take locks.
//! - `popularity`: the key counts by which a transaction chooses its home.
//! - `passes`: read-only transactions.
//! - `list_read`: reads of many keys that return what is available.
//! - `read_budget`: the memory for the values that either kind reads.
//! - `lock_wait`: the retries of any request that has met a lock.
//! - [`cleanup`]: the locks and decisions that coordinators have left behind.
//! - `cut`: the cut of a backup.

pub mod cleanup;
mod commit;
mod cut;
mod latches;
mod list_read;
mod lock_wait;
mod passes;
mod popularity;
mod read_budget;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use placement::{NodeId, PartitionId};

pub use self::commit::{ReservationGuard, reserve};
pub use self::cut::take_cut;
pub use self::list_read::{ListMode, ListRead, ListRecords, read_list};
pub use self::lock_wait::LockWait;
pub use self::passes::{Values, read};
pub use self::read_budget::{Allowance, ResponseBuffer};
use super::reads::{ReaderId, SnapshotRequest, SnapshotResponse};
use super::runtime::Runtime;
use super::{IdSource, Outcome, StepError, Transaction};
use crate::partition::transaction::{Holder, Lock, TransactionId};
use crate::partition::{
    Action, Command, Condition, StoredResult, Write, WriteOutcome, WriteResult, packed,
};
use crate::stamp::Stamp;

/// Initial timeout for one attempt of an idempotent call. Longer than the election timeout, so that
/// a hung leader can be replaced meanwhile. Scaled with the election timeout.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// Initial backoff of a request. It doubles each time.
pub const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Maximum backoff: shorter than an election, but long enough for a leadership transfer.
pub const BACKOFF_MAX: Duration = Duration::from_millis(80);

/// A node's access to the partitions. Each call goes to the partition's leader, and is retried for
/// as long as that is safe.
pub trait Cluster: Runtime {
    type Error: CallError;
    /// Memory or a slot, which is released when the permit is dropped.
    type Permit: Send + Sync + 'static;

    fn node(&self) -> NodeId;

    /// Returns the function that maps keys to partitions.
    fn partitioner(&self) -> Result<impl Fn(&[u8]) -> PartitionId + Send, Self::Error>;

    /// Returns the cluster's time, in Unix milliseconds.
    fn clock_ms(&self) -> u64;

    fn random(&self) -> u64;

    /// Gives exclusive access to the node's state. `access` must not call this again.
    fn with_state<T>(&self, access: impl FnOnce(&mut DriverState) -> T) -> T;

    /// Runs a task that may outlast its request.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Returns the first of these partitions whose last call has failed.
    fn first_failing(&self, partitions: &[PartitionId]) -> Option<PartitionId>;

    /// Reserves memory for a request of `bytes` bytes that waits for an unavailable partition.
    fn admit_waiting(&self, bytes: usize) -> Option<Self::Permit>;

    /// Reserves memory for values if plenty is free.
    fn spare_memory(&self, bytes: usize) -> Option<Self::Permit>;

    /// Waits for memory for values, behind earlier requests.
    fn reserve_memory(&self, bytes: usize) -> impl Future<Output = Self::Permit> + Send;

    /// Waits for a slot in which to repeat the passes over this many keys, behind earlier requests.
    fn admit_contended(&self, keys: usize) -> impl Future<Output = Self::Permit> + Send;

    /// Waits until a partition has a leader, for a request of `bytes` bytes.
    fn wait_for_leader(
        &self,
        partition: PartitionId,
        bytes: usize,
        deadline: Instant,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Executes a command. A step of a transaction is not retried after it has met a lock.
    fn send(
        &self,
        partition: PartitionId,
        command: Command,
        deadline: Instant,
    ) -> impl Future<Output = Result<WriteOutcome, Self::Error>> + Send {
        self.send_stamped(partition, command, None, deadline)
    }

    /// Like [`Cluster::send`], but the command takes effect only while its stamp is valid.
    fn send_stamped(
        &self,
        partition: PartitionId,
        command: Command,
        stamp: Option<Stamp>,
        deadline: Instant,
    ) -> impl Future<Output = Result<WriteOutcome, Self::Error>> + Send;

    /// Reads a snapshot of each partition concurrently. Returns the responses in the same order.
    /// Requests to one node may pool their limits.
    fn read_snapshots(
        &self,
        requests: Vec<(PartitionId, SnapshotRequest)>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<SnapshotResponse>, Self::Error>> + Send;

    /// Like [`Cluster::read_snapshots`], but makes one attempt on each presumed leader. Returns `None`
    /// for the requests that were not served.
    fn try_read_snapshots(
        &self,
        requests: &[(PartitionId, SnapshotRequest)],
        deadline: Instant,
    ) -> impl Future<Output = Vec<Option<SnapshotResponse>>> + Send;

    /// Ends a reader's delay of writes in these partitions. Best effort.
    fn resume_writes(
        &self,
        reader: ReaderId,
        partitions: Vec<PartitionId>,
    ) -> impl Future<Output = ()> + Send;

    /// Calls [`super::serve::is_uncommitted`] on the holder's home. Returns `false` after any error.
    fn is_uncommitted(
        &self,
        holder: Holder,
        deadline: Instant,
    ) -> impl Future<Output = bool> + Send;

    /// Calls [`DriverState::note_wounded`] on a node. Best effort.
    fn report_wound(
        &self,
        coordinator: NodeId,
        id: TransactionId,
    ) -> impl Future<Output = ()> + Send;

    /// Lists a lock of each intent that writes, with a linearizable read. The list may be truncated.
    fn writing_locks(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<Lock>, Self::Error>> + Send;
}

/// The error of a call or a request, in the form that the node reports to clients.
pub trait CallError: Send + Sync + 'static {
    /// A queue or a memory budget is full.
    const OVERLOADED: Self;
    /// The deadline has passed before the request could take effect.
    const TIMED_OUT: Self;
    /// Other requests have kept using the keys for too long.
    const CONTENDED: Self;

    fn new(partition: PartitionId, kind: StepError) -> Self;

    fn kind(&self) -> StepError;

    fn is_disk_full(&self) -> bool;

    /// Returns whether a queue or a budget was full.
    fn is_overloaded(&self) -> bool;
}

/// What the transactions of one node share. It affects only progress.
#[derive(Debug, Default)]
pub struct DriverState {
    ids: IdSource,
    pub to_forget: cleanup::ForgetQueue,
    latches: latches::Latches,
    popularity: popularity::Popularity,
    /// The attempts that are acquiring locks in several partitions.
    preparing: BTreeMap<TransactionId, oneshot::Sender<()>>,
    /// The number of priorities that were issued.
    sequence: u64,
    /// Cloned by the one read-only transaction that takes locks.
    locking_reader: Arc<()>,
}

impl DriverState {
    /// Restarts an attempt that was wounded, if it is still acquiring locks.
    pub fn note_wounded(&mut self, id: TransactionId) {
        let _ = self.preparing.remove(&id).map(|attempt| attempt.send(()));
    }
}

/// Returns until when a request may wait in a queue of this node. With any later start, an overloaded
/// node would spend its time on requests that miss their deadlines.
fn admission_deadline(runtime: &impl Runtime, deadline: Instant) -> Instant {
    const WORK_TIME_MIN: Duration = Duration::from_millis(250);
    let remaining = deadline.saturating_duration_since(runtime.now());
    deadline - WORK_TIME_MIN.clamp(remaining / 4, remaining / 2)
}

/// Executes a transaction of at least one operation, in place of a reservation if there is one.
///
/// # Errors
/// A partition has not served the transaction, and nothing was changed.
pub async fn execute<C: Cluster>(
    cluster: &Arc<C>,
    transaction: Transaction,
    reservation: Option<ReservationGuard<C>>,
    allowance: &Allowance,
) -> Result<Outcome, C::Error> {
    if reservation.is_none() && transaction.is_read_only() {
        return read(cluster, transaction.writes, Values::Needed, allowance).await;
    }
    let writes = transaction.writes.iter().enumerate();
    let reads = writes.filter(|(_, it)| it.action == Action::Read);
    let reads = reads
        .map(|(position, it)| (position, Write { condition: Condition::Always, ..it.clone() }))
        .collect();
    let mut outcome = commit::coordinate(cluster, transaction, reservation, allowance).await?;
    if let Outcome::Replayed(StoredResult::Batch(results)) = &mut outcome {
        Box::pin(read_again(cluster, reads, results, allowance)).await;
    }
    Ok(outcome)
}

/// Reads the values that the record of a replay omits, as far as they are unchanged.
async fn read_again<C: Cluster>(
    cluster: &Arc<C>,
    reads: Vec<(usize, Write)>,
    results: &mut [WriteResult],
    allowance: &Allowance,
) {
    let is_omitted =
        |(it, _): &(usize, Write)| matches!(results.get(*it), Some(WriteResult::ReadOmitted(_)));
    let (positions, reads): (Vec<_>, Vec<_>) = reads.into_iter().filter(is_omitted).unzip();
    if !reads.is_empty()
        && let Ok(Outcome::Committed(values)) =
            read(cluster, reads, Values::Needed, allowance).await
    {
        for (position, current) in positions.into_iter().zip(values) {
            packed::restore_value(&mut results[position], current);
        }
    }
}
