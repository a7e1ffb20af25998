//! Maps each event to its shard. The driver routes an event before queuing it, so no core thread
//! has to forward events to another.

use crate::event::Event;
use crate::ids::GroupId;
use crate::message::{GroupHeartbeat, PeerMessage};
use crate::rebuild::Discard;
use crate::shards::{ShardId, Shards};

impl Shards {
    /// Delivers an event to the shards that it concerns, splitting it if necessary. Each shard must
    /// receive its events in the order of the `deliver` calls.
    pub fn route<R>(self, event: Event<R>, mut deliver: impl FnMut(ShardId, Event<R>)) {
        if self == Self::ONE {
            return deliver(0, event);
        }

        let mut to_all =
            |event: &dyn Fn() -> Event<R>| self.all().for_each(|shard| deliver(shard, event()));
        let shard = match event {
            Event::Peer { from, messages } => {
                let mut by_shard = vec![Vec::new(); self.get()];
                messages.into_iter().for_each(|message| self.route_message(message, &mut by_shard));
                for (shard, messages) in self.all().zip(by_shard).filter(|(_, it)| !it.is_empty()) {
                    deliver(shard, Event::Peer { from, messages });
                }
                return;
            }
            Event::PeerAdmitted { node, incarnation } => {
                return to_all(&|| Event::PeerAdmitted { node, incarnation });
            }
            Event::RetryTransfers => return to_all(&|| Event::RetryTransfers),
            Event::Resumed => return to_all(&|| Event::Resumed),
            Event::Fence => return to_all(&|| Event::Fence),
            Event::Write { partition, .. }
            | Event::Read { partition, .. }
            | Event::DelayWrites { partition, .. }
            | Event::AnnounceCommit { partition }
            | Event::DiscardUnreadable(Discard { partition, .. })
            | Event::RenewLease { partition } => self.of(GroupId::of_partition(partition)),
            Event::Prefetched { ticket, .. } => self.of(GroupId::of_partition(ticket.partition)),
            Event::EntriesFetched { group, .. }
            | Event::LogUnreadable { group, .. }
            | Event::SnapshotBuilt { group, .. }
            | Event::SnapshotChunkSent { group, .. }
            | Event::SnapshotChunkReceived { group, .. }
            | Event::SnapshotReceived { group, .. }
            | Event::DigestComputed { group, .. }
            | Event::SizeEstimated { group, .. }
            | Event::ExpiredFound { group, .. }
            | Event::TransferLeadership { group, .. }
            | Event::DataUnreadable { group, .. }
            | Event::RebuildEnded { group, .. }
            | Event::ReplaceData { group } => self.of(group),
            Event::Synced { sync } => self.of_sync(sync),
            Event::ShardMessage { shard, .. } => shard,
            Event::Cluster { .. }
            | Event::AdoptView(_)
            | Event::RecoverGroup0 { .. }
            | Event::HandOver
            | Event::Misrouted { .. }
            | Event::WallClock { .. }
            | Event::FreeSpace(_)
            | Event::DiskHeadroom(_)
            | Event::StorePressure(_)
            | Event::Measured(_)
            | Event::SegmentsSent(_)
            | Event::Stalled(_)
            | Event::Hold(_) => 0,
        };

        deliver(shard, event);
    }

    fn route_message(self, message: PeerMessage, by_shard: &mut [Vec<PeerMessage>]) {
        let mut split = |all: Vec<GroupHeartbeat>, message: &dyn Fn(_) -> PeerMessage| {
            let mut parts = vec![Vec::new(); self.get()];
            all.into_iter().for_each(|it| parts[usize::from(self.of(it.group))].push(it));
            for (messages, part) in by_shard.iter_mut().zip(parts).filter(|(_, it)| !it.is_empty())
            {
                messages.push(message(part));
            }
        };

        let shard = match message {
            PeerMessage::GroupHeartbeats { sent, heartbeats } => {
                let message = |heartbeats| PeerMessage::GroupHeartbeats { sent, heartbeats };
                return split(heartbeats, &message);
            }
            PeerMessage::GroupHeartbeatResponses { sent, responses } => {
                let message = |responses| PeerMessage::GroupHeartbeatResponses { sent, responses };
                return split(responses, &message);
            }
            PeerMessage::Raft { group, .. }
            | PeerMessage::SnapshotFailed { group, .. }
            | PeerMessage::ReceivingSnapshot { group, .. }
            | PeerMessage::Digest { group, .. }
            | PeerMessage::DigestQuery { group, .. }
            | PeerMessage::DigestGone { group, .. }
            | PeerMessage::ComparisonRequest { group }
            | PeerMessage::ReplicaQuery { group, .. }
            | PeerMessage::ReplicaState { group, .. }
            | PeerMessage::Destroy { group, .. }
            | PeerMessage::Destroyed { group, .. }
            | PeerMessage::Orphan { group, .. }
            | PeerMessage::InstallationRequest { group }
            | PeerMessage::Installation { group, .. }
            | PeerMessage::LogSummaryRequest { group, .. }
            | PeerMessage::LogSummary { group, .. } => self.of(group),
            PeerMessage::SleepHeartbeat(ref beat) => beat.shards.follower,
            PeerMessage::SleepResponse(ref response) => response.shards.leader,
            PeerMessage::Heartbeat(_)
            | PeerMessage::View(_)
            | PeerMessage::ViewChanges { .. }
            | PeerMessage::ViewRequest { .. }
            | PeerMessage::Report(_) => 0,
        };

        // A peer may address a shard that this node only had before its restart.
        if let Some(messages) = by_shard.get_mut(usize::from(shard)) {
            messages.push(message);
        }
    }
}
