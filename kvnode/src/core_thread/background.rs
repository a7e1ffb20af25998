//! Background threads for core work that may block on the disk.
//!
//! Each kind of work has its own thread, so that a lagging follower does not wait behind a
//! snapshot, nor a move behind a scrub:
//!
//! - `log-reader`: short reads.
//! - `bulk`: measuring snapshots, sweeping old generations and reclaiming space.
//! - `repair`: digests that a repair is waiting for. The other digests pause meanwhile.
//! - `verify`: digests that other moves are waiting for.
//! - `scrub`: deferred digests, and the verification of their partitions' files.
//! - `compactor` and `log-compactor`: the compactions of data and of Raft logs that RocksDB does
//!   not start automatically, and the removal of their damaged files.
//!
//! The pacer throttles the long jobs.
//!
//! The job queues need no bound. The core has at most one fetch and one snapshot build in progress
//! per group, and one sweep per obsolete generation. Only each group's newest digest is computed.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, unbounded};
use kvcore::partition::PartitionState;
use kvcore::snapshot::BuiltSnapshot;
use kvcore::{Event, Generation, GroupId, LogIndex, SnapshotId};
use placement::{NodeId, PartitionBits, PartitionId};
use storage::snapshot::{BuildError, Snapshots};
use storage::{Compactor, Database, DiskGuard, LogCompactor, ReadPoint, chain};

use super::digests::{Priority, WantedDigests};
use super::log_repair::LogRepair;
use crate::core_handle::CoreHandle;
use crate::core_handle::groups::GroupTable;
use crate::observability::log_once::LogOnce;
use crate::runtime::fatal::AbortOnPanic;

/// Work that may block on the disk.
#[derive(Debug)]
pub(super) enum Job {
    FetchEntries { group: GroupId, low: LogIndex, high: LogIndex, bytes_max: u64 },
    FindExpired { group: GroupId, generation: Generation, times_ms: (u64, u64), rows_max: usize },
    BuildSnapshot { group: GroupId },
    DropSnapshot { id: SnapshotId },
    EstimateSize { partition: PartitionId, generation: Generation },
    SweepGeneration { partition: PartitionId, generation: Generation },
    ReclaimLog { group: GroupId },
    ComputeDigest(Box<DigestRequest>),
}

/// A request for a replica's digest at one applied index, with a read point taken at that index.
#[derive(Debug)]
pub(super) struct DigestRequest {
    pub group: GroupId,
    pub index: LogIndex,
    pub partition: PartitionId,
    pub generation: Generation,
    pub state: PartitionState,
    /// `None` if the node has no view. No digest is computed then.
    pub bits: Option<PartitionBits>,
    pub point: ReadPoint,
    pub priority: Priority,
}

/// The background threads. Dropping this cancels the work that can be canceled, and waits for the
/// rest.
#[derive(Debug)]
pub(super) struct Background {
    stopping: Arc<AtomicBool>,
    log: Worker,
    bulk: Worker,
    repair: Worker,
    verify: Worker,
    scrub: Worker,
    /// These workers take no jobs.
    _compactors: [Worker; 2],
    database: Database,
    digests: WantedDigests,
}

/// State shared by the background threads.
#[derive(Clone, Debug)]
pub(super) struct WorkerContext {
    pub node: NodeId,
    pub database: Database,
    pub snapshots: Snapshots,
    pub core: CoreHandle,
    pub groups: GroupTable,
    pub disk: Arc<DiskGuard>,
    /// Fault injection for tests: corrupts one sub-range of each digest.
    pub corrupt_digest: bool,
    pub stopping: Arc<AtomicBool>,
    pub digests: WantedDigests,
    /// Deduplicates the log lines of failed snapshot builds and log reads.
    pub build_failures: LogOnce<()>,
}

/// The space of deleted data is reclaimed once the thread has been idle for this long. Partitions
/// that are removed in succession share SST files, so the delay avoids rewriting a file several
/// times.
const RECLAIM_AFTER: Duration = Duration::from_secs(2);
/// The longest that reclamation is delayed.
const RECLAIM_WITHIN: Duration = Duration::from_secs(30);
/// The same two delays when the disk is low on space, which the next snapshot may need.
const LOW_SPACE_RECLAIM_AFTER: Duration = Duration::from_millis(200);
const LOW_SPACE_RECLAIM_WITHIN: Duration = Duration::from_secs(1);

/// How often to check whether a compaction is due. `IDLE_POLL` applies while the store does not
/// change.
const COMPACTOR_POLL: Duration = Duration::from_millis(250);
const IDLE_POLL: Duration = Duration::from_secs(1);

/// How often a digest that yields to a repair checks whether it may continue.
const YIELD_POLL: Duration = Duration::from_millis(50);

/// The sub-range in which a corrupted digest differs.
const CORRUPTED_SUB_RANGE: usize = 7;

#[derive(Debug)]
struct Worker {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl Background {
    pub fn spawn(context: WorkerContext) -> std::io::Result<Self> {
        let stopping = Arc::clone(&context.stopping);
        let digests = context.digests.clone();
        let readers = context.clone();
        let log = Worker::spawn("log-reader", move |jobs| readers.work(jobs))?;
        let repairers = context.clone();
        let repair = Worker::spawn("repair", move |jobs| repairers.work(jobs))?;
        let verifiers = context.clone();
        let verify = Worker::spawn("verify", move |jobs| verifiers.work(jobs))?;
        let scrubbers = context.clone();
        let scrub = Worker::spawn("scrub", move |jobs| scrubbers.work(jobs))?;
        let data = context.clone();
        let logs = context.clone();
        let _compactors = [
            Worker::spawn("compactor", move |jobs| data.compact_data(jobs))?,
            Worker::spawn("log-compactor", move |jobs| logs.compact_logs(jobs))?,
        ];
        let database = context.database.clone();
        let bulk = Worker::spawn("bulk", move |jobs| context.work_and_reclaim(jobs))?;
        Ok(Self { stopping, log, bulk, repair, verify, scrub, _compactors, database, digests })
    }

    pub fn cancel_digest(&self, group: GroupId) {
        self.digests.cancel(group);
    }

    pub fn start(&self, job: Job) {
        match &job {
            Job::FetchEntries { .. }
            | Job::FindExpired { .. }
            | Job::BuildSnapshot { .. }
            | Job::EstimateSize { .. }
            | Job::DropSnapshot { .. } => self.log.start(job),
            Job::ComputeDigest(request) => {
                self.digests.request(request.group, request.index, request.priority);
                match request.priority {
                    Priority::Repair => self.repair.start(job),
                    Priority::Move => self.verify.start(job),
                    Priority::Scrub => self.scrub.start(job),
                }
            }
            Job::SweepGeneration { .. } | Job::ReclaimLog { .. } => self.bulk.start(job),
        }
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        self.database.stop_compactions();
    }
}

impl Worker {
    fn spawn(
        name: &str,
        work: impl FnOnce(&Receiver<Job>) + Send + 'static,
    ) -> std::io::Result<Self> {
        let (jobs, receiver) = unbounded();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let _abort = AbortOnPanic("a background thread");
            work(&receiver);
        })?;
        Ok(Self { jobs: Some(jobs), thread: Some(thread) })
    }

    fn start(&self, job: Job) {
        if let Some(jobs) = &self.jobs {
            jobs.send(job).expect("the worker outlives the queue's sender");
        }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // A panic in the thread would already have aborted the process.
            let _ = thread.join();
        }
    }
}

impl WorkerContext {
    fn work(&self, jobs: &Receiver<Job>) {
        for job in jobs {
            if !self.is_stopping() {
                self.execute(job);
            }
        }
    }

    /// Like [`WorkerContext::work`], but also reclaims the space of deleted data.
    fn work_and_reclaim(&self, jobs: &Receiver<Job>) {
        let mut deleted_at = None;
        loop {
            if self.database.has_deleted() {
                deleted_at.get_or_insert_with(Instant::now);
            }
            let (after, within) = match self.database.is_short_of_space() {
                true => (LOW_SPACE_RECLAIM_AFTER, LOW_SPACE_RECLAIM_WITHIN),
                false => (RECLAIM_AFTER, RECLAIM_WITHIN),
            };

            let job = match deleted_at {
                Some(_) => jobs.recv_timeout(after),
                None => jobs.recv().map_err(|_| RecvTimeoutError::Disconnected),
            };
            let is_quiet = matches!(job, Err(RecvTimeoutError::Timeout));
            match job {
                Ok(job) if !self.is_stopping() => self.execute(job),
                Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }

            if deleted_at.is_some_and(|at: Instant| is_quiet || at.elapsed() >= within) {
                deleted_at = None;
                let mut is_first = true;
                self.database.reclaim_deleted(|| {
                    let may_continue = std::mem::take(&mut is_first) || jobs.is_empty();
                    may_continue && !self.is_stopping()
                });
            }
        }
    }

    fn compact_data(&self, jobs: &Receiver<Job>) {
        let mut compactor = Compactor::new(self.database.clone(), Arc::clone(&self.disk));
        self.poll(jobs, || {
            for (partition, reason) in compactor.step(Instant::now()) {
                let group = GroupId::of_partition(partition);
                self.report_unreadable(group, None, reason);
            }
        });
    }

    fn compact_logs(&self, jobs: &Receiver<Job>) {
        let mut compactor = LogCompactor::new(self.database.clone(), Arc::clone(&self.disk));
        let mut repair = LogRepair::default();
        self.poll(jobs, || {
            compactor.step(Instant::now());
            repair.step(&self.database, &self.core);
        });
    }

    /// Calls `step` periodically until the queue is closed.
    fn poll(&self, jobs: &Receiver<Job>, mut step: impl FnMut()) {
        let mut interval = COMPACTOR_POLL;
        let mut changes = 0;
        while let Err(RecvTimeoutError::Timeout) = jobs.recv_timeout(interval) {
            step();
            let is_idle = std::mem::replace(&mut changes, self.database.changes()) == changes;
            interval = if is_idle { IDLE_POLL } else { COMPACTOR_POLL };
        }
    }

    fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    fn execute(&self, job: Job) {
        match job {
            Job::FetchEntries { group, low, high, bytes_max } => {
                let fetched = self.database.fetch_entries(group, low, high, bytes_max);
                let entries = fetched.unwrap_or_else(|error| {
                    self.log_unreadable(group, low, &error);
                    Vec::new()
                });
                self.core.deliver_blocking(Event::EntriesFetched { group, low, entries });
            }
            Job::FindExpired { group, generation, times_ms, rows_max } => {
                self.find_expired(group, generation, times_ms, rows_max);
            }
            Job::BuildSnapshot { group } => {
                let snapshot = self.build(group).map(Box::new);
                self.core.deliver_blocking(Event::SnapshotBuilt { group, snapshot });
            }
            Job::DropSnapshot { id } => self.snapshots.discard(id),
            Job::EstimateSize { partition, generation } => {
                let group = GroupId::of_partition(partition);
                let bytes = self.snapshots.estimate_bytes(partition, generation);
                self.core.deliver_blocking(Event::SizeEstimated { group, bytes });
            }
            Job::ComputeDigest(request) => {
                self.digest(&request);
                self.digests.finish(request.group, request.index);
            }
            Job::ReclaimLog { group } => self.database.reclaim_log(group),
            Job::SweepGeneration { partition, generation } => {
                if let Err(error) = self.database.delete_generation(partition, generation) {
                    tracing::warn!(%partition, %generation, %error, "cannot delete obsolete data yet");
                }
            }
        }
    }

    /// Has the entry that a follower needs truncated, so that the follower receives a snapshot.
    fn log_unreadable(&self, group: GroupId, through: LogIndex, error: &storage::StorageError) {
        let partition = group.label();
        let reason = chain(error);
        if error.is_inconclusive() {
            // The follower's next heartbeat response repeats the read.
            if self.build_failures.failed((), &reason) {
                tracing::warn!(%partition, "cannot read log entries for another node: {reason}");
            }
            return;
        }

        tracing::warn!(%partition, "sending a snapshot instead of unreadable log entries: {reason}");
        self.database.record_damage(&reason);
        self.core.deliver_blocking(Event::LogUnreadable { group, through, reply: None });
    }

    fn find_expired(
        &self,
        group: GroupId,
        generation: Generation,
        times_ms: (u64, u64),
        rows_max: usize,
    ) {
        let Some(partition) = group.partition() else { return };
        match self.database.expired(partition, generation, times_ms, rows_max) {
            Ok((due, next_ms)) => {
                self.core.deliver_blocking(Event::ExpiredFound { group, due, next_ms })
            }
            // The search is repeated after a timeout.
            Err(error) if error.is_inconclusive() => {}
            Err(error) => self.report_unreadable(group, Some(generation), chain(&error)),
        }
    }

    fn report_unreadable(&self, group: GroupId, generation: Option<Generation>, reason: String) {
        self.core.deliver_blocking(Event::DataUnreadable { group, generation, reason });
    }

    /// Computes a digest. Corrupt data fails this replica's verification but does not stop the
    /// node, because a snapshot can repair the replica.
    fn digest(&self, request: &DigestRequest) {
        let DigestRequest { group, index, partition, generation, ref state, bits, .. } = *request;
        let digest = match bits {
            // The digest was cancelled or replaced.
            Some(_) if !self.is_digest_wanted(request) => return,
            Some(bits) => {
                let is_wanted = || !self.is_stopping() && self.is_digest_wanted(request);
                let mut pace = |bytes: usize| {
                    match request.priority {
                        Priority::Scrub => self.core.pacer().pace_thread(bytes as u64, is_wanted),
                        Priority::Repair | Priority::Move => {
                            self.core.pacer().pace_digest(bytes as u64, is_wanted);
                        }
                    }
                    while self.digests.must_yield(request.priority) && is_wanted() {
                        std::thread::sleep(YIELD_POLL);
                    }
                    if is_wanted() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
                };

                let is_scrub = request.priority == Priority::Scrub;
                if is_scrub {
                    let voters = self.groups.load().voters();
                    if let Err(cause) = self.database.verify_files(partition, &voters, &mut pace) {
                        return self.report_unchecked(request, cause);
                    }
                }

                let digest =
                    request.point.partition_digest(partition, generation, state, bits, pace);
                match &digest {
                    Ok(None) => {}
                    Err(error) if error.is_inconclusive() => {
                        return self
                            .report_unchecked(request, format!("its rows: {}", chain(error)));
                    }
                    Ok(Some(_)) | Err(_) if is_scrub => {
                        self.database.record_unchecked(partition, None)
                    }
                    Ok(Some(_)) | Err(_) => {}
                }

                match digest {
                    Ok(None) => return,
                    Ok(Some(digest)) if self.corrupt_digest => {
                        Some(digest.with_a_difference_in(CORRUPTED_SUB_RANGE))
                    }
                    Ok(digest) => digest,
                    Err(error) => {
                        let reason = chain(&error);
                        if !self.database.is_damage_elsewhere(&reason, (partition, generation)) {
                            self.report_unreadable(group, Some(generation), reason);
                        }
                        None
                    }
                }
            }
            None => None,
        };

        self.core.deliver_blocking(Event::DigestComputed { group, index, digest });
    }

    /// Fails a comparison without blaming the data, so that the comparison is repeated.
    fn report_unchecked(&self, request: &DigestRequest, cause: String) {
        let DigestRequest { group, index, partition, priority, .. } = *request;
        if priority == Priority::Scrub {
            self.database.record_unchecked(partition, Some(cause));
        } else {
            tracing::warn!(%partition, "a comparison cannot read {cause}");
        }
        self.core.deliver_blocking(Event::DigestComputed { group, index, digest: None });
    }

    fn is_digest_wanted(&self, request: &DigestRequest) -> bool {
        self.digests.contains(request.group, request.index)
    }

    fn build(&self, group: GroupId) -> Option<BuiltSnapshot> {
        match self.snapshots.open(group, self.node) {
            Ok(built) => {
                self.log_build_result(group, None);
                Some(built)
            }
            Err(error) => {
                if let BuildError::Storage(error) = &error
                    && !error.is_out_of_space()
                    && !error.is_inconclusive()
                {
                    self.report_unreadable(group, None, chain(error));
                }
                self.log_build_result(group, Some(&chain(&error)));
                None
            }
        }
    }

    /// Logs a failed snapshot build, once per distinct reason. `None` records a success.
    fn log_build_result(&self, group: GroupId, failure: Option<&str>) {
        let Some(failure) = failure else {
            self.build_failures.succeeded(&());
            return;
        };
        if self.build_failures.failed((), failure) {
            let partition = group.label();
            tracing::warn!(%partition, "cannot create a snapshot for another node: {failure}");
        }
    }
}
