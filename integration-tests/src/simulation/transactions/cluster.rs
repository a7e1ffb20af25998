//! Connects the [transaction driver](kvcore::transaction::driver) to the simulated network.

use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, join_all, try_join_all};
use kvcore::partition::transaction::{Holder, Lock, TransactionCommand, TransactionId};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::stamp::Stamp;
use kvcore::transaction::driver::{ATTEMPT_TIMEOUT, CallError, Cluster, DriverState};
use kvcore::transaction::reads::{ReaderId, SnapshotRequest, SnapshotResponse};
use kvcore::transaction::runtime::{Observation, Runtime};
use kvcore::transaction::{Setback, StepError};
use kvcore::{Faults, Level};
use placement::{NodeId, PartitionId};

use super::router::{Call, Served};
use super::tasks::Task;
use crate::simulation::fixtures::partition_of;
use crate::simulation::profile::MILLIS;
use crate::simulation::world::{SimEvent, World};

/// The commits per thousand around which the coordinator's power fails, in profiles with power
/// failures. The nemesis alone seldom hits those few milliseconds.
const POWER_FAILURES_PER_MILLE: u64 = 30;

/// Why a call or a request has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Error(pub StepError);

impl CallError for Error {
    const OVERLOADED: Self = Self(StepError::Rejected);
    const CONTENDED: Self = Self(StepError::Rejected);
    const TIMED_OUT: Self = Self(StepError::Rejected);

    fn new(_: PartitionId, kind: StepError) -> Self {
        Self(kind)
    }

    fn kind(&self) -> StepError {
        self.0
    }

    fn is_disk_full(&self) -> bool {
        false
    }

    fn is_overloaded(&self) -> bool {
        self.0 == StepError::Rejected
    }
}

impl Runtime for Task {
    fn now(&self) -> Instant {
        self.after(0)
    }

    async fn sleep_until(&self, at: Instant) {
        self.sleep(self.until(at)).await;
    }

    fn scaled(&self, time: Duration) -> Duration {
        time
    }

    fn level(&self) -> Level {
        self.frame(|frame| frame.view.as_ref().map_or(Level::FLOOR, |view| view.level.or_floor()))
    }

    fn faults(&self) -> Faults {
        self.faults
    }

    fn observe(&self, observation: Observation) {
        self.update(move |World { counters, .. }| {
            *match observation {
                Observation::Retry(Setback::Conflict) => &mut counters.transaction_conflicts,
                Observation::Retry(Setback::BelowFloor { .. }) => {
                    &mut counters.transactions_below_floor
                }
                Observation::PassesCompared { are_equal: true } => &mut counters.two_pass_reads,
                Observation::PassesCompared { .. } => &mut counters.two_pass_reads_repeated,
                Observation::LockingRead => &mut counters.reads_with_locks,
                Observation::HomeMoved => &mut counters.homes_moved,
                Observation::Wound => &mut counters.wounds,
                Observation::DelayingRead => &mut counters.reads_with_delays,
                Observation::LockPassed => &mut counters.locks_passed,
                Observation::CutDrains => &mut counters.backup_drains,
                Observation::ReadOnlyDrains => &mut counters.read_only_drains,
                Observation::LockWait => &mut counters.read_lock_waits,
                Observation::ExpiryMet => &mut counters.expiries_met,
                Observation::Read { is_leased: false, .. } => &mut counters.round_reads,
                Observation::Read { is_leased: true, .. } => &mut counters.lease_reads,
                Observation::Retry(_) => return,
            } += 1;
        });
    }
}

impl Cluster for Task {
    type Error = Error;
    type Permit = ();

    fn node(&self) -> NodeId {
        self.node_id
    }

    fn partitioner(&self) -> Result<impl Fn(&[u8]) -> PartitionId + Send, Error> {
        Ok(|key: &[u8]| partition_of(&self.initial_state, key))
    }

    fn clock_ms(&self) -> u64 {
        self.frame(|frame| frame.cluster_ms)
    }

    fn random(&self) -> u64 {
        self.frame(|frame| frame.rng.draw())
    }

    fn with_state<T>(&self, access: impl FnOnce(&mut DriverState) -> T) -> T {
        access(&mut self.driver.lock())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let node = self.node;
        self.update(move |world| world.spawn(node, async move |_| task.await));
    }

    fn first_failing(&self, _: &[PartitionId]) -> Option<PartitionId> {
        None
    }

    fn spare_memory(&self, _: usize) -> Option<()> {
        None
    }

    async fn reserve_memory(&self, _: usize) {
        self.update(|world| world.counters.read_admissions += 1);
    }

    async fn admit_contended(&self, _: usize) {}

    fn admit_waiting(&self, _: usize) -> Option<()> {
        Some(())
    }

    async fn wait_for_leader(
        &self,
        partition: PartitionId,
        _: usize,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.route(partition, Call::ReadIndex, deadline).await.map(drop)
    }

    async fn send_stamped(
        &self,
        partition: PartitionId,
        command: Command,
        stamp: Option<Stamp>,
        deadline: Instant,
    ) -> Result<WriteOutcome, Error> {
        if let (Some(request), Command::Transaction(step)) = (self.request, command.clone()) {
            let node = self.node;
            self.update(move |world| world.note_step(node, request, &step));
        }
        let mut sender = self.clone();
        sender.stamp = stamp;
        match sender.route(partition, Call::Write(command), deadline).await? {
            Served::Write(outcome) => Ok(outcome),
            other => unreachable!("a write has returned {other:?}"),
        }
    }

    async fn read_snapshots(
        &self,
        requests: Vec<(PartitionId, SnapshotRequest)>,
        deadline: Instant,
    ) -> Result<Vec<SnapshotResponse>, Error> {
        let read = |(partition, request)| async move {
            match self.route(partition, Call::Snapshot(request), deadline).await? {
                Served::Snapshot(response) => Ok(response),
                other => unreachable!("a snapshot read has returned {other:?}"),
            }
        };
        try_join_all(requests.into_iter().map(read)).await
    }

    async fn try_read_snapshots(
        &self,
        requests: &[(PartitionId, SnapshotRequest)],
        deadline: Instant,
    ) -> Vec<Option<SnapshotResponse>> {
        let deadline = deadline.min(self.now() + ATTEMPT_TIMEOUT);
        let mut reads = Vec::new();
        for request in requests {
            let read = self.read_snapshots(vec![request.clone()], deadline);
            reads.push(async move { read.await.ok()?.pop() });
        }
        join_all(reads).await
    }

    async fn resume_writes(&self, reader: ReaderId, partitions: Vec<PartitionId>) {
        let resume = |it| self.route(it, Call::ResumeWrites(reader), self.now() + ATTEMPT_TIMEOUT);
        join_all(partitions.into_iter().map(resume)).await;
    }

    async fn is_uncommitted(&self, holder: Holder, deadline: Instant) -> bool {
        let served = self.route(holder.home, Call::IsUncommitted(holder), deadline).await;
        matches!(served, Ok(Served::IsUncommitted(true)))
    }

    async fn report_wound(&self, coordinator: NodeId, id: TransactionId) {
        let from = self.node;
        self.update(move |world| {
            let to = world.nodes.iter().position(|node| node.id == coordinator);
            let Some(to) = to.filter(|to| !world.network.is_cut(from, *to, world.now)) else {
                return;
            };
            let latency = world.call_latency(from, to);
            world.spawn(to, async move |task| {
                task.sleep(latency).await;
                task.with_state(|state| state.note_wounded(id));
            });
        });
    }

    async fn writing_locks(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<Vec<Lock>, Error> {
        match self.route(partition, Call::WritingLocks, deadline).await? {
            Served::WritingLocks(locks) => Ok(locks),
            other => unreachable!("a listing has returned {other:?}"),
        }
    }
}

impl World {
    /// Notes a step that the coordinator of a request sends.
    fn note_step(&mut self, node: usize, request: usize, step: &TransactionCommand) {
        self.counters.reservations_replaced += u64::from(step.replaces().is_some());
        match step {
            TransactionCommand::Prepare(it) => {
                self.oracle.transactions.note_attempt(request, it.id)
            }
            TransactionCommand::Commit(it) => {
                self.oracle.transactions.note_attempt(request, it.id);
                self.disrupt_commit(node);
            }
            TransactionCommand::Abort { .. } => self.counters.commits_lost += 1,
            TransactionCommand::Renew { .. } => self.counters.lock_renewals += 1,
            _ => {}
        }
    }

    fn disrupt_commit(&mut self, node: usize) {
        let profile = &self.setup.profile;
        let rng = &mut self.transactions.rng;
        if profile.fault_weights.power > 0
            && !self.is_healing
            && rng.chance(POWER_FAILURES_PER_MILLE)
        {
            let delay = rng.within(&(0..10 * MILLIS));
            let downtime = rng.within(&profile.downtime);
            self.after(delay, SimEvent::PowerFails { node, downtime: downtime.min(500 * MILLIS) });
        }
    }
}
