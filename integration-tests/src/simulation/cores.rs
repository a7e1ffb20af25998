//! The cores of a process, one for each shard. They make their turns independently, as threads do.

use std::sync::Arc;

use kvcore::cluster::ClusterState;
use kvcore::group::{CopyState, GroupSummary};
use kvcore::report::Vitals;
use kvcore::{Core, Event, GroupId, ReplicaId, ShardId, Shards, Time};

/// The cores of a process.
pub struct Cores {
    /// How many there are.
    pub shards: Shards,
    threads: Vec<Thread>,
}

/// One core, and what waits for it.
pub struct Thread {
    /// The core.
    pub core: Core<u64>,
    /// Events that wait for the next turn.
    pub inbox: Vec<Event<u64>>,
    /// When the next turn is due.
    pub turn_at: Option<u64>,
    /// It makes no turn before then, while the others do.
    pub busy_until: u64,
}

impl Cores {
    /// Cores that have just started.
    #[must_use]
    pub fn new(shards: Shards, cores: Vec<Core<u64>>) -> Self {
        let thread = |core| Thread { core, inbox: Vec::new(), turn_at: None, busy_until: 0 };
        Self { shards, threads: cores.into_iter().map(thread).collect() }
    }

    /// The thread of a shard.
    pub fn thread(&mut self, shard: ShardId) -> &mut Thread {
        &mut self.threads[usize::from(shard)]
    }

    /// The control's view.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<ClusterState>> {
        self.threads[0].core.view()
    }

    /// All replicas, in the order of their groups.
    #[must_use]
    pub fn summaries(&self) -> Vec<GroupSummary> {
        let mut all: Vec<_> = self.threads.iter().flat_map(|it| it.core.summaries()).collect();
        all.sort_by_key(|summary| summary.group);
        all
    }

    /// How many replicas are awake.
    #[must_use]
    pub fn awake(&self) -> usize {
        self.threads.iter().map(|it| it.core.awake()).sum()
    }

    /// How the copy to a replica stands.
    #[must_use]
    pub fn copy_of(&self, group: GroupId, replica: ReplicaId) -> Option<CopyState> {
        self.threads.iter().find_map(|it| it.core.copy_of(group, replica))
    }

    /// What the node has measured.
    #[must_use]
    pub fn vitals(&self, now: Time) -> Vitals {
        Vitals::of_shards(self.threads.iter().map(|it| it.core.vitals(now)))
    }
}
