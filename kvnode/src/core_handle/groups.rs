//! What the node knows of each group, for readers outside the core: the local gate and the leader.
//!
//! The core's threads are the only writers. They change a copy while they carry out the effects of a turn, and publish
//! the whole table once, if anything changed.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use arc_swap::{ArcSwap, Guard};
use kvcore::GroupId;
use kvcore::read_gate::ReadGate;
use placement::{NodeId, PartitionId};
use tokio::sync::broadcast;

/// Notifications that a subscriber may fall behind by. Beyond that, it checks all of its replicas.
const APPLIED_BACKLOG_MAX: usize = 1024;

/// One group as this node knows it.
#[derive(Clone, Debug, Default)]
pub struct Group {
    /// The replica on this node, if there is one.
    pub replica: Option<LocalReplica>,
    /// The node that leads, as far as the local replica knows.
    pub leader: Option<NodeId>,
    /// Whether this node leads.
    pub leads_here: bool,
}

/// A replica on this node, as readers see it.
#[derive(Clone, Debug)]
pub struct LocalReplica {
    /// The gate through which reads pass without the core.
    pub gate: Arc<ReadGate>,
    activity: Arc<Activity>,
}

/// What has happened at a replica. Each is one atomic, as each request counts.
#[derive(Debug, Default)]
struct Activity {
    /// Reads served here.
    reads: AtomicU64,
    /// Clients' writes taken here while this node led.
    writes: AtomicU64,
    /// Reads that wait for the leader's answer.
    waiting: AtomicU64,
}

/// A read that waits for the leader's answer.
#[derive(Debug)]
pub(crate) struct WaitingForLeader {
    activity: Arc<Activity>,
    others: u64,
}

impl WaitingForLeader {
    /// Whether others waited when it came.
    pub(crate) fn is_joined(&self) -> bool {
        self.others > 0
    }
}

impl Drop for WaitingForLeader {
    fn drop(&mut self) {
        self.activity.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl LocalReplica {
    fn new(gate: Arc<ReadGate>) -> Self {
        Self { gate, activity: Arc::default() }
    }

    /// Reads served and writes taken here since the replica was created.
    #[must_use]
    pub fn served(&self) -> (u64, u64) {
        let Activity { reads, writes, waiting: _ } = &*self.activity;
        (reads.load(Ordering::Relaxed), writes.load(Ordering::Relaxed))
    }

    /// Counts a read that was served here.
    pub(crate) fn note_read(&self) {
        self.activity.reads.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a read as long as it waits for the leader.
    pub(crate) fn wait_for_leader(&self) -> WaitingForLeader {
        let others = self.activity.waiting.fetch_add(1, Ordering::Relaxed);
        WaitingForLeader { activity: Arc::clone(&self.activity), others }
    }

    /// Counts a write that was taken here.
    pub(crate) fn note_write(&self) {
        self.activity.writes.fetch_add(1, Ordering::Relaxed);
    }
}

/// All groups, by number.
#[derive(Clone, Debug, Default)]
pub struct Groups {
    groups: Vec<Group>,
}

impl Groups {
    /// What is known of a group.
    #[must_use]
    pub fn get(&self, group: GroupId) -> Option<&Group> {
        self.groups.get(group.get() as usize)
    }

    /// What is known of a partition's group.
    #[must_use]
    pub fn of_partition(&self, partition: PartitionId) -> Option<&Group> {
        self.get(GroupId::of_partition(partition))
    }

    /// The groups that have a replica here.
    pub fn local(&self) -> impl Iterator<Item = (GroupId, &Group, &LocalReplica)> {
        (0u32..).zip(&self.groups).filter_map(|(number, group)| {
            group.replica.as_ref().map(|replica| (GroupId::from_raw(number), group, replica))
        })
    }

    /// How many groups this node leads.
    #[must_use]
    pub fn led_here(&self) -> usize {
        self.groups.iter().filter(|group| group.leads_here).count()
    }

    fn entry(&mut self, group: GroupId) -> &mut Group {
        let index = group.get() as usize;
        if self.groups.len() <= index {
            self.groups.resize_with(index + 1, Group::default);
        }
        &mut self.groups[index]
    }
}

/// Shared access to the table. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct GroupTable {
    current: Arc<ArcSwap<Groups>>,
    applied: Arc<OnceLock<broadcast::Sender<PartitionId>>>,
}

impl GroupTable {
    /// Reports the replicas that advance after [`ReadGate::watch_applied`].
    pub(crate) fn subscribe_applied(&self) -> broadcast::Receiver<PartitionId> {
        self.applied.get_or_init(|| broadcast::Sender::new(APPLIED_BACKLOG_MAX)).subscribe()
    }

    /// The table as last published.
    #[must_use]
    pub fn load(&self) -> Guard<Arc<Groups>> {
        self.current.load()
    }

    /// The same, to be held for longer.
    #[must_use]
    pub fn load_full(&self) -> Arc<Groups> {
        self.current.load_full()
    }
}

/// A core thread's side of the table. Each has a clone.
#[derive(Clone, Debug)]
pub(crate) struct GroupWriter {
    groups: Arc<Mutex<Groups>>,
    changed: bool,
    table: GroupTable,
}

impl GroupWriter {
    /// The writer of an empty table.
    pub(crate) fn new(table: GroupTable) -> Self {
        Self { groups: Arc::default(), changed: false, table }
    }

    fn lock(&self) -> MutexGuard<'_, Groups> {
        self.groups.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&mut self, group: GroupId, change: impl FnOnce(&mut Group)) {
        change(self.lock().entry(group));
        self.changed = true;
    }

    pub(crate) fn replica_created(&mut self, group: GroupId, gate: Arc<ReadGate>) {
        self.change(group, |entry| entry.replica = Some(LocalReplica::new(gate)));
    }

    pub(crate) fn replica_removed(&mut self, group: GroupId) {
        self.change(group, |entry| *entry = Group::default());
    }

    pub(crate) fn leader_changed(&mut self, group: GroupId, leader: Option<NodeId>, here: bool) {
        self.change(group, |entry| (entry.leader, entry.leads_here) = (leader, here));
    }

    pub(crate) fn applied(&self, partition: PartitionId) {
        if let Some(applied) = self.table.applied.get() {
            // The watch may have ended.
            let _ = applied.send(partition);
        }
    }

    /// Shows the table to readers, if it changed.
    pub(crate) fn publish(&mut self) {
        if std::mem::take(&mut self.changed) {
            // Under the lock, so that no older table replaces a newer one.
            let groups = self.lock();
            self.table.current.store(Arc::new(groups.clone()));
        }
    }
}
