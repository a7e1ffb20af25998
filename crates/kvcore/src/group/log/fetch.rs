//! Reads log entries from disk for followers that are catching up, limited by byte credits.
//!
//! raft-rs limits the messages in flight per follower, which does not bound the memory of a node
//! with many partitions. Entries read from disk therefore hold a credit until the follower
//! acknowledges them. Each peer has a credit limit, and so does the host. A peer's partitions are
//! served round-robin, and an empty window admits an entry of any size.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use placement::NodeId;
use raft::eraftpb::Entry;
use raft::{INVALID_INDEX, ProgressState};

use super::entry_bytes;
use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{GroupId, LogIndex, ReplicaId};
use crate::time::Time;

/// The maximum number of concurrent reads. The size of a read is unknown until it completes.
const READS_MAX: usize = 4;
/// One peer may hold the host's credit limit divided by this.
const PEER_SHARE_DIVISOR: u64 = 4;
/// A message costs at least the peer's credit limit divided by this, which bounds the number of
/// credits.
const MESSAGE_SHARE_DIVISOR: u64 = 256;
/// The credit of a message is released if the message is not acknowledged within this time. Scaled
/// with the election timeout.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The log reads of all leaders on a host.
#[derive(Debug, Default)]
pub(crate) struct LogFetches {
    peers: BTreeMap<NodeId, Peer>,
    /// The followers that are in a peer's queue or have a read in progress.
    queued: BTreeSet<Follower>,
    reads: Vec<Read>,
    /// The peer that was served last. Peers that hold equal credit are served round-robin.
    last_served: Option<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Follower {
    group: GroupId,
    replica: ReplicaId,
    node: NodeId,
}

#[derive(Debug, Default)]
struct Peer {
    waiting: VecDeque<Follower>,
    credits: Vec<Credit>,
}

#[derive(Debug)]
struct Read {
    follower: Follower,
    low: LogIndex,
}

/// The credit for entries that were sent but not yet acknowledged.
#[derive(Debug)]
struct Credit {
    follower: Follower,
    through: LogIndex,
    bytes: u64,
    expires: Time,
}

impl LogFetches {
    /// Queues the followers for which raft-rs requested entries that are not in memory.
    pub fn queue_wanted(&mut self, raft: &RaftGroup) {
        if !raft.log().take_wanted_entries() {
            return;
        }
        for member in &raft.configuration().members {
            let follower =
                Follower { group: raft.group, replica: member.replica, node: member.node };
            self.queue(raft, follower);
        }
    }

    fn queue(&mut self, raft: &RaftGroup, follower: Follower) {
        if follower.next_on_disk(raft).is_some() && self.queued.insert(follower) {
            self.peers.entry(follower.node).or_default().waiting.push_back(follower);
        }
    }

    /// Starts as many reads as the credits allow.
    pub fn start<'a, R>(
        &mut self,
        raft_of: impl Fn(GroupId) -> Option<&'a RaftGroup>,
        turn: &mut Turn<'_, R>,
    ) {
        if self.peers.is_empty() {
            return;
        }

        self.peers.retain(|_, peer| {
            peer.credits.retain(|credit| {
                raft_of(credit.follower.group).is_some_and(|it| credit.is_in_flight(it, turn.now))
            });
            !peer.credits.is_empty() || !peer.waiting.is_empty()
        });

        while self.reads.len() < READS_MAX
            && let Some(follower) = self.next_follower(turn)
        {
            // Skip an unresponsive follower, which would hold each credit until it expires. Its
            // next response queues it again.
            let raft = raft_of(follower.group).filter(|it| it.is_alive(follower.replica, turn.now));
            let Some((raft, low)) = raft.zip(raft.and_then(|it| follower.next_on_disk(it))) else {
                self.queued.remove(&follower);
                continue;
            };

            self.reads.push(Read { follower, low });
            let high = raft.log().last().next();
            let bytes_max = turn.settings.append_bytes_max;
            turn.effects.push(Effect::FetchEntries { group: raft.group, low, high, bytes_max });
        }
    }

    /// Dequeues the first follower of the peer that holds the least credit, if that peer and the
    /// host are below their limits.
    fn next_follower<R>(&mut self, turn: &Turn<'_, R>) -> Option<Follower> {
        let limit = turn.settings.catch_up_bytes_max;
        let held = |node: NodeId, peer: &Peer| {
            let reads = self.reads.iter().filter(|read| read.follower.node == node).count();
            let sent: u64 = peer.credits.iter().map(|credit| credit.bytes).sum();
            sent + reads as u64 * turn.settings.append_bytes_max
        };
        let waiting = self.peers.iter().filter(|(_, peer)| !peer.waiting.is_empty());
        let (least, _, node) = waiting
            .map(|(node, peer)| (held(*node, peer), Some(*node) <= self.last_served, *node))
            .min()?;
        let total: u64 = self.peers.iter().map(|(node, peer)| held(*node, peer)).sum();
        if total > 0 && (total >= limit || least >= limit.div_ceil(PEER_SHARE_DIVISOR)) {
            return None;
        }
        self.last_served = Some(node);
        self.peers.get_mut(&node)?.waiting.pop_front()
    }

    /// Sends the entries that a read returned. `raft` is `None` if the replica was removed in the
    /// meantime.
    pub fn fetched<R>(
        &mut self,
        (group, low): (GroupId, LogIndex),
        entries: Vec<Entry>,
        raft: Option<&mut RaftGroup>,
        turn: &Turn<'_, R>,
    ) {
        let is_match = |read: &Read| read.follower.group == group && read.low == low;
        let Some(position) = self.reads.iter().position(is_match) else { return };
        let Read { follower, .. } = self.reads.swap_remove(position);
        self.queued.remove(&follower);
        // No entries means that the log was truncated. The next heartbeat response then triggers a
        // snapshot.
        let (Some(raft), Some(last)) = (raft, entries.last()) else { return };
        if follower.next_on_disk(raft) == Some(low) {
            let least =
                turn.settings.catch_up_bytes_max / PEER_SHARE_DIVISOR / MESSAGE_SHARE_DIVISOR;
            self.peers.entry(follower.node).or_default().credits.push(Credit {
                follower,
                through: LogIndex(last.index),
                bytes: entries.iter().map(entry_bytes).sum::<u64>().max(least),
                expires: turn.now + turn.settings.scaled(CREDIT_TIMEOUT),
            });
            raft.raw.mut_store().set_fetched(low, entries);
            raft.raw.raft.send_append(follower.replica.get());
            raft.raw.mut_store().clear_fetched();
        }
        self.queue(raft, follower);
    }
}

impl Follower {
    /// Returns the index that raft-rs would send next, if that entry is only on disk.
    fn next_on_disk(self, raft: &RaftGroup) -> Option<LogIndex> {
        let progress = raft.raw.raft.prs().get(self.replica.get())?;
        let next = LogIndex(progress.next_idx);
        let is_ready = raft.is_leader()
            && self.replica != raft.id
            && !progress.is_paused()
            && progress.pending_request_snapshot == INVALID_INDEX;
        (is_ready && raft.log().is_only_on_disk(next)).then_some(next)
    }
}

impl Credit {
    /// Returns `false` once the entries are acknowledged, the credit has expired, or the leader has
    /// rewound to resend them.
    fn is_in_flight(&self, raft: &RaftGroup, now: Time) -> bool {
        let Some(progress) = raft.raw.raft.prs().get(self.follower.replica.get()) else {
            return false;
        };
        let is_awaited = match progress.state {
            ProgressState::Probe => progress.paused,
            ProgressState::Replicate => progress.next_idx > self.through.get(),
            ProgressState::Snapshot => false,
        };
        is_awaited
            && raft.is_leader()
            && progress.matched < self.through.get()
            && now < self.expires
    }
}
