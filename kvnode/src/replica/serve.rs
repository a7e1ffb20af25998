//! Connects the [reads of `kvcore`](kvcore::transaction::serve) to the store and the core.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{FutureExt, OptionFuture};
use kvcore::partition::Command;
use kvcore::partition::transaction::{Holder, Lock};
use kvcore::read_gate::{ReadGate, ReadTicket};
use kvcore::transaction::runtime::{Observation, Runtime};
use kvcore::transaction::serve::rounds::WaitingRead;
use kvcore::transaction::serve::{Cached, Found, Query, Replica, Store};
use kvcore::write_delay::WriteDelay;
use kvcore::{Event, Faults, Generation, Level, Rejection, Reply, Time};
use metrics::counter;
use placement::PartitionId;
use serde::de::DeserializeOwned;
use storage::{CacheLookup, ReadPoint, decode_system_row};
use tokio::sync::oneshot;

use super::store::LocalStore;
use crate::core_handle::ReplyTo;
use crate::core_handle::recoveries::Recovery;
use crate::runtime::{clock, timer};

/// A reader's request that the router ask a home whether a holder is uncommitted.
#[derive(Debug)]
pub(crate) struct HomeQuery {
    pub holder: Holder,
    pub deadline: Instant,
    pub reply: oneshot::Sender<bool>,
}

impl HomeQuery {
    /// With more queries than this in the queue, a read just waits for its lock.
    pub const QUEUED_MAX: usize = 4096;
}

impl Runtime for LocalStore {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        timer::sleep_until(at)
    }

    fn scaled(&self, time: Duration) -> Duration {
        self.view.scaled(time)
    }

    fn level(&self) -> Level {
        self.view.with(|view| view.map_or(Level::FLOOR, |view| view.state.level.or_floor()))
    }

    fn faults(&self) -> Faults {
        self.faults
    }

    fn observe(&self, observation: Observation) {
        let retry = |cause: &'static str| {
            counter!("ringkv_transaction_retries_total", "cause" => cause).increment(1);
        };
        let contended = |method: &'static str| {
            counter!("ringkv_transaction_contended_reads_total", "method" => method).increment(1);
        };
        match observation {
            Observation::Retry(setback) => retry(setback.name()),
            Observation::PassesCompared { are_equal: false } => retry("changed"),
            Observation::DelayingRead => contended("delay"),
            Observation::LockingRead => contended("lock"),
            Observation::Read { keys, is_leased } => {
                self.counters.linearizable(is_leased).increment(keys as u64);
            }
            Observation::LockWait => self.counters.lock_waits.increment(1),
            Observation::PassesCompared { are_equal: true }
            | Observation::LockPassed
            | Observation::ExpiryMet
            | Observation::HomeMoved
            | Observation::Wound
            | Observation::CutDrains
            | Observation::ReadOnlyDrains => {}
        }
    }
}

impl Store for LocalStore {
    type ReadPoint = ReadPoint;

    fn core_time(&self) -> Time {
        clock::now()
    }

    fn gate(&self, partition: PartitionId) -> Result<Arc<ReadGate>, Rejection> {
        let gate = self.with_replica(partition, |replica| Arc::clone(&replica.gate));
        gate.ok_or_else(|| self.no_replica())
    }

    fn has_leases(&self) -> bool {
        self.view.with(|view| view.is_some_and(|view| view.state.settings.read_leases))
    }

    fn queue_for_round(&self, read: WaitingRead) {
        // If the node is stopping, the read falls back to the core.
        let _ = self.rounds.send(read);
    }

    fn begin_lease_read(&self, gate: &ReadGate, partition: PartitionId) -> Option<ReadTicket> {
        let ticket = gate.begin_read(clock::now(), self.view.scaled(self.renew_within))?;
        if ticket.renew {
            self.core.try_deliver(Event::RenewLease { partition });
        }
        Some(ticket)
    }

    async fn confirm_in_core(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let (reply, receiver) = ReplyTo::task(None);
        self.core.read(partition, reply);
        match timer::timeout_at(deadline, receiver).await {
            Some(Ok((Reply::Readable, _))) => Ok(()),
            Some(Ok((reply, _))) => Err(reply.into_rejection()),
            Some(Err(_stopped)) => Err(Rejection::ShuttingDown),
            None => Err(Rejection::DeadlineExceeded),
        }
    }

    async fn commit_tick(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<(), Rejection> {
        let tick = |reply| self.core.write(partition, Command::Tick, reply);
        match self.ask_core(tick, deadline).await? {
            Reply::Written(_) => Ok(()),
            reply => Err(reply.into_rejection()),
        }
    }

    async fn record(&self, replica: &Replica, key: &Bytes) -> Result<Option<Bytes>, Rejection> {
        self.read_row(replica.partition, replica.generation, key).await
    }

    async fn cached_row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
    ) -> Result<Cached, Rejection> {
        match self.database.get_cached(partition, generation, key) {
            Ok(CacheLookup::Hit(row)) => Ok(Cached::Hit(row)),
            Ok(CacheLookup::NotInMemory) => Ok(Cached::Miss),
            Err(error) => Err(self.read_failed(partition, Some(generation), &error)),
        }
    }

    async fn system_row<T: DeserializeOwned + Send + 'static>(
        &self,
        replica: &Replica,
        row: Bytes,
    ) -> Result<Option<T>, Rejection> {
        let Replica { partition, generation, .. } = *replica;
        let value = self.read_row(partition, generation.system(), &row).await?;
        decode_system_row((partition, generation), &row, value)
            .map_err(|error| self.read_failed(partition, Some(generation), &error))
    }

    async fn read_point(&self, _: &Replica) -> ReadPoint {
        self.database.read_point()
    }

    fn run_query(
        &self,
        point: ReadPoint,
        query: Query,
    ) -> impl Future<Output = Result<Option<Found>, Rejection>> + Send {
        self.query_memory_or_disk(point, query)
    }

    fn next_unlock(&self, partition: PartitionId) -> impl Future<Output = ()> + Send {
        OptionFuture::from(self.replica(partition).map(|replica| replica.next_unlock())).map(drop)
    }

    fn delay_writes(&self, partition: PartitionId, delay: WriteDelay) {
        self.core.try_deliver(Event::DelayWrites { partition, delay });
    }

    async fn query_home(&self, holder: Holder, deadline: Instant) -> bool {
        let (reply, response) = oneshot::channel();
        self.home_queries.try_send(HomeQuery { holder, deadline, reply }).is_ok()
            && response.await == Ok(true)
    }

    fn request_recovery(&self, partition: PartitionId, lock: Lock) {
        self.recoveries.request(partition, Recovery::Overdue(lock));
    }
}
