//! The cores of a process, one per shard. They run their turns independently, like threads.

use std::sync::Arc;

use kvcore::cluster::ClusterState;
use kvcore::group::{GroupSummary, TransferState};
use kvcore::report::NodeStats;
use kvcore::{Core, Event, GroupId, ReplicaId, ShardId, Shards, Time};

/// The cores of a process.
pub struct Cores {
    /// The number of shards.
    pub shards: Shards,
    threads: Vec<Thread>,
}

/// A simulated core thread.
pub struct Thread {
    pub core: Core<u64>,
    /// The events for the next turn.
    pub inbox: Vec<Event<u64>>,
    /// When the next turn is due.
    pub turn_at: Option<u64>,
    /// This shard runs no turn before this time. The other shards are unaffected.
    pub busy_until: u64,
}

impl Cores {
    #[must_use]
    pub fn new(shards: Shards, cores: Vec<Core<u64>>) -> Self {
        let thread = |core| Thread { core, inbox: Vec::new(), turn_at: None, busy_until: 0 };
        Self { shards, threads: cores.into_iter().map(thread).collect() }
    }

    pub fn thread(&mut self, shard: ShardId) -> &mut Thread {
        &mut self.threads[usize::from(shard)]
    }

    /// Returns the control's view.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<ClusterState>> {
        self.threads[0].core.view()
    }

    /// Returns the summaries of all replicas, sorted by group.
    #[must_use]
    pub fn summaries(&self) -> Vec<GroupSummary> {
        let mut all: Vec<_> = self.threads.iter().flat_map(|it| it.core.summaries()).collect();
        all.sort_by_key(|summary| summary.group);
        all
    }

    /// Returns the number of replicas that are awake.
    #[must_use]
    pub fn awake(&self) -> usize {
        self.threads.iter().map(|it| it.core.awake_replicas()).sum()
    }

    /// Returns the state of the snapshot transfer to a replica.
    #[must_use]
    pub fn transfer_of(&self, group: GroupId, replica: ReplicaId) -> Option<TransferState> {
        self.threads.iter().find_map(|it| it.core.transfer_to(group, replica))
    }

    /// Returns the states of all snapshot transfers that this node leads.
    #[must_use]
    pub fn transfers(&self) -> Vec<TransferState> {
        let all = self.threads.iter().flat_map(|it| it.core.transfers());
        all.map(|(.., transfer)| transfer).collect()
    }

    /// Returns the node's statistics, combined across shards.
    #[must_use]
    pub fn stats(&self, now: Time) -> NodeStats {
        NodeStats::of_shards(self.threads.iter().map(|it| it.core.node_stats(now)))
    }
}
