//! Who takes care of each event, and of each message of another node.

use placement::NodeId;

use super::core::Core;
use crate::event::{Event, Refusal, Reply};
use crate::group::{Turn, Work};
use crate::ids::{GroupId, SyncId};
use crate::message::PeerMessage;

impl<R> Core<R> {
    pub(super) fn handle(&mut self, event: Event<R>, turn: &mut Turn<'_, R>) {
        match event {
            Event::Peer { from, messages } => {
                for message in messages {
                    if !self.is_fenced {
                        self.peer_message(from, message, turn);
                    }
                }
            }
            Event::Write { partition, command, reply } => {
                let work = Work::Partition(command);
                self.submit(GroupId::of_partition(partition), work, reply, turn);
            }
            Event::Cluster { mut command, reply } => {
                command.stamp(self.cluster_ms(turn.clocks, turn.now));
                self.submit(GroupId::CLUSTER, Work::Cluster(command), reply, turn);
            }
            Event::Read { partition, reply } => {
                match self.touch(GroupId::of_partition(partition)) {
                    Some(replica) => replica.read(reply, turn),
                    None => turn.reply(reply, Reply::Refused(Refusal::NoReplica)),
                }
            }
            Event::RenewLease { partition } => {
                if let Some(replica) = self.touch(GroupId::of_partition(partition)) {
                    replica.renew_lease();
                }
            }
            Event::Synced { sync } => self.synced(sync, turn),
            Event::EntriesFetched { group, low, entries } => {
                if let Some(replica) = self.touch(group) {
                    replica.fetched(low, entries);
                }
            }
            Event::Prefetched { ticket, rows } => {
                if let Some(replica) = self.touch(GroupId::of_partition(ticket.partition)) {
                    replica.prefetched(ticket, rows);
                }
            }
            Event::SnapshotBuilt { group, snapshot } => {
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_built(snapshot, turn);
                }
            }
            Event::SnapshotProgress { group, to, bytes } => {
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_progress(to, bytes, turn.now);
                }
            }
            Event::SnapshotTaken { group, generation, bytes } => {
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_taken(generation, bytes);
                }
            }
            Event::SnapshotReceived { group, generation, outcome } => {
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_received(generation, outcome, turn);
                }
            }
            Event::RetryCopies => {
                for replica in self.replicas.iter_mut() {
                    replica.retry_copies(turn.now);
                }
            }
            Event::DigestComputed { group, index, digest } => {
                self.digest_computed(group, index, digest, turn);
            }
            Event::ExpiredFound { group, due, next_ms } => {
                if let Some(replica) = self.touch(group) {
                    replica.expired_found(due, next_ms, turn);
                }
            }
            Event::AdoptView(state) => self.adopt_view(state, None, turn),
            Event::PeerAdmitted { node, incarnation } => self.peer_admitted(node, incarnation),
            Event::Fence => self.is_fenced = true,
            Event::RecoverGroup0 { gone, reply } => self.recover_group0(&gone, reply, turn),
            Event::TransferLeadership { group, to, reply } => match self.touch(group) {
                Some(replica) => {
                    let member = replica.configuration().members.iter().find(|it| it.node == to);
                    match member.map(|member| member.replica) {
                        Some(to) => replica.transfer(to, Some(reply), turn),
                        None => turn.reply(reply, Reply::Refused(Refusal::NotNow)),
                    }
                }
                None => turn.reply(reply, Reply::Refused(Refusal::NoReplica)),
            },
            Event::HandOver => self.handing_over = true,
            Event::Misrouted { per_mille } => self.misrouted_per_mille = per_mille,
            Event::DataUnreadable { group, reason } => {
                if let Some(replica) = self.touch(group) {
                    replica.data_unreadable(reason, turn);
                }
            }
            Event::ReplaceData { group } => match self.touch(group) {
                Some(replica) if replica.is_set_aside() => self.empty_replica(group, turn),
                Some(replica) if group != GroupId::CLUSTER => replica.replace_data(turn),
                Some(_) | None => {}
            },
            Event::WallClock { unix_ms } => turn.clocks.read(unix_ms, turn.now),
            Event::DiskRoom(room) => {
                self.rooms.here = room;
                self.rooms.note(self.node, room);
                turn.rooms = self.rooms.clone();
            }
            Event::StorePressure(pressure) => turn.flow.store = pressure,
            Event::Hold(hold) => self.hold = hold,
        }
    }

    fn submit(&mut self, group: GroupId, work: Work, reply: R, turn: &mut Turn<'_, R>) {
        match self.touch(group) {
            Some(replica) => replica.submit(work, Some(reply), turn),
            None => turn.reply(reply, Reply::Refused(Refusal::NoReplica)),
        }
    }

    fn peer_message(&mut self, from: NodeId, message: PeerMessage, turn: &mut Turn<'_, R>) {
        match message {
            PeerMessage::Raft { group, message } => {
                // A message for a replica that is not here creates nothing.
                if self.may_speak(from)
                    && let Some(replica) = self.touch(group)
                {
                    replica.step(from, message, turn);
                }
            }
            PeerMessage::OutlineRequest { group, from: replica } => {
                if self.may_speak(from)
                    && let Some(leader) = self.replicas.get_mut(group)
                {
                    leader.outline_requested(from, replica, turn);
                }
            }
            PeerMessage::Outline { group, from: leader, to, outline } => {
                if self.may_speak(from)
                    && let Some(replica) = self.touch(group)
                    && replica.id() == to
                    && replica.may_speak_for(from, leader)
                {
                    replica.outline_arrived(leader, &outline, turn);
                }
            }
            PeerMessage::Heartbeat(heartbeat) => self.heartbeat(from, heartbeat, turn),
            PeerMessage::GroupHeartbeats { sent, heartbeats } => {
                self.group_heartbeats(from, sent, heartbeats, turn);
            }
            PeerMessage::GroupHeartbeatAnswers { sent, answers } => {
                self.group_heartbeat_answers(from, sent, answers, turn);
            }
            PeerMessage::View(state) => {
                self.view_arrived(from, state, turn);
            }
            PeerMessage::ViewChanges { changes, checksum } => {
                self.follow_changes(from, changes, checksum, turn);
            }
            PeerMessage::ViewRequest { known } => self.view_requested(from, known, turn),
            PeerMessage::Report(reports) => self.note_reports(reports, turn.now),
            PeerMessage::Digest { group, replica, index, digest } => {
                if let Some(it) = self.touch(group) {
                    it.digest_arrived(replica, index, digest.map(|digest| *digest), turn);
                }
            }
            PeerMessage::Destroy { group, replica, .. } => self.destroy(from, group, replica, turn),
            PeerMessage::Destroyed { group, replica } => self.replica_destroyed(group, replica),
            PeerMessage::Orphan { group, replica } => self.orphan(from, group, replica, turn),
            PeerMessage::SnapshotFailed { group, replica, reason } => {
                if let Some(it) = self.touch(group) {
                    it.snapshot_failed(replica, reason, turn);
                }
            }
            PeerMessage::SnapshotTaking { group, replica, progress } => {
                if let Some(it) = self.touch(group) {
                    it.snapshot_taking(replica, progress, turn);
                }
            }
        }
    }

    fn synced(&mut self, sync: SyncId, turn: &mut Turn<'_, R>) {
        let completed = self.disk.completed(sync);
        turn.effects.extend(completed.effects);
        for group in completed.groups {
            if let Some(replica) = self.touch(group) {
                replica.synced(sync, turn);
            }
        }
    }
}
