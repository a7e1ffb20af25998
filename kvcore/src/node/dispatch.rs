//! Routes each event and each peer's message to the control or the shard, and carries what those tell each other.

use placement::NodeId;

use super::control::Control;
use super::disk::DiskWatch;
use super::host::Host;
use super::link::Change;
use super::shard::Shard;
use crate::configuration::Member;
use crate::event::{Effect, Event, Refusal, Reply};
use crate::group::{Replica, Turn, Work};
use crate::ids::{GroupId, SyncId};
use crate::message::{CopyFailure, GroupHeartbeat, PeerMessage};
use crate::time::Time;

/// The parts of a core.
pub(super) struct Parts<R> {
    pub control: Control<R>,
    pub shard: Shard<R>,
    pub disk: DiskWatch<R>,
    /// The response to group 0's heartbeat, until the next pulse.
    pub group0_answer: Option<Effect<R>>,
}

impl<R> Parts<R> {
    /// The hosts, in the order of their groups.
    pub fn hosts(&self) -> [&Host<R>; 2] {
        [&self.control.host, &self.shard.host]
    }

    pub fn hosts_mut(&mut self) -> [&mut Host<R>; 2] {
        [&mut self.control.host, &mut self.shard.host]
    }

    fn host(&mut self, group: GroupId) -> &mut Host<R> {
        if group == GroupId::CLUSTER { &mut self.control.host } else { &mut self.shard.host }
    }

    fn touch(&mut self, group: GroupId) -> Option<&mut Replica<R>> {
        self.host(group).touch(group)
    }

    /// Delivers the control's events to the shard and the shard's effects to the control, until there are none.
    fn exchange(&mut self, turn: &mut Turn<'_, R>) {
        while let Some(event) = self.control.next_for_shard() {
            if let Some(effect) = self.shard.handle(event, turn) {
                self.control.handle(effect, turn);
            }
        }
    }

    /// Advances the replicas by so many Raft ticks, and does the periodic work.
    pub fn tick(&mut self, ticks: u128, turn: &mut Turn<'_, R>) {
        let stall = turn.settings.scaled(turn.settings.disk_stall);
        turn.is_disk_stalled = self.disk.waiting(turn.now) >= stall;
        turn.is_disk_slow = turn.is_disk_stalled && self.disk.typical(turn.now) >= stall / 4;
        turn.effects.extend(self.group0_answer.take_if(|_| turn.is_pulse));
        self.control.host.tick_replicas(ticks, turn);
        let backlog = self.shard.tick_replicas(ticks, turn);
        self.control.handle(backlog, turn);
        self.control.begin_tick(turn);
        self.exchange(turn);
        self.control.end_tick(turn);
        self.exchange(turn);
    }

    /// What follows from the groups' turns for the node. Returns whether any group was driven.
    pub fn after_drive(&mut self, turn: &mut Turn<'_, R>) -> bool {
        let has_group0_moved = self.control.host.after_drive(turn);
        let have_partitions_moved = self.shard.host.after_drive(turn);
        if has_group0_moved {
            self.control.cluster_moved(turn);
            self.exchange(turn);
        }
        self.leave_out_barred(turn.effects);
        has_group0_moved || have_partitions_moved
    }

    /// A node that was given up and runs all the same has no part in any group, and so never applies its own
    /// removal: its data stays as it was.
    fn leave_out_barred(&self, effects: &mut Vec<Effect<R>>) {
        if self
            .control
            .host
            .view
            .as_ref()
            .is_some_and(|view| view.departed.values().any(|it| it.is_lost))
        {
            effects.retain(|effect| match effect {
                Effect::Send {
                    to,
                    message:
                        PeerMessage::Raft { .. }
                        | PeerMessage::GroupHeartbeats { .. }
                        | PeerMessage::SleepHeartbeat(_),
                } => !self.control.host.is_barred(*to),
                _ => true,
            });
        }
    }

    pub fn handle(&mut self, event: Event<R>, turn: &mut Turn<'_, R>) {
        match event {
            Event::Peer { from, messages } => {
                for message in messages {
                    if !self.control.is_fenced() {
                        self.peer_message(from, message, turn);
                        self.exchange(turn);
                    }
                }
            }
            Event::Write { partition, command, reply } => {
                let work = Work::Partition(command);
                self.submit(GroupId::of_partition(partition), work, reply, turn);
            }
            Event::Cluster { mut command, reply } => {
                command.stamp(self.control.cluster_ms(turn.clocks, turn.now));
                self.submit(GroupId::CLUSTER, Work::Cluster(command), reply, turn);
            }
            Event::Read { partition, reply } => {
                match self.touch(GroupId::of_partition(partition)) {
                    Some(replica) => replica.reads.submit(&replica.raft, reply, turn),
                    None => turn.reply(reply, Reply::Refused(Refusal::NoReplica)),
                }
            }
            Event::ConfirmSleeping { reply } => self.shard.host.confirm_sleeping(reply, turn),
            Event::RenewLease { partition } => {
                if let Some(replica) = self.touch(GroupId::of_partition(partition)) {
                    replica.renew_lease();
                }
            }
            Event::Synced { sync } => self.synced(sync, turn),
            Event::EntriesFetched { group, low, entries } => {
                if let Some(replica) = self.touch(group) {
                    replica.fetches.fetched(&mut replica.raft, low, entries);
                }
            }
            Event::Prefetched { ticket, rows } => {
                if let Some(replica) = self.touch(GroupId::of_partition(ticket.partition)) {
                    replica.machine.prefetched(ticket, rows);
                }
            }
            Event::SnapshotBuilt { group, snapshot } => {
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_built(snapshot, turn);
                }
            }
            Event::SnapshotProgress { group, to } => {
                if let Some(replica) = self.touch(group) {
                    replica.transfers.chunk_served(
                        &replica.raft,
                        &mut replica.offers,
                        to,
                        turn.now,
                    );
                }
            }
            Event::SnapshotTaken { group, generation, bytes } => {
                if let Some(replica) = self.touch(group) {
                    replica.incoming.progressed(generation, bytes);
                }
            }
            Event::SnapshotReceived { group, generation, outcome } => {
                // The view was adopted because the replica had nothing that the recovery lacks. That must stay true.
                let host = self.host(group);
                let is_given_up = host.replicas.get(group).is_some_and(|it| host.is_given_up(it));
                let outcome = if is_given_up { Err(CopyFailure::SourceGone) } else { outcome };
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_received(generation, outcome, turn);
                }
            }
            Event::RetryCopies => {
                self.hosts_mut().into_iter().for_each(|host| host.retry_transfers(turn.now));
            }
            Event::DigestComputed { group, index, digest } => {
                if let Some(replica) = self.touch(group) {
                    replica.verifier.own_digest(
                        &replica.raft,
                        &mut replica.proposer,
                        index,
                        digest,
                        turn,
                    );
                }
            }
            Event::ExpiredFound { group, due, next_ms } => {
                if let Some(replica) = self.touch(group) {
                    replica.expiry.found(&replica.raft, &mut replica.proposer, due, next_ms, turn);
                }
            }
            Event::AdoptView(state) => self.control.offer_view(state, turn),
            Event::PeerAdmitted { node, incarnation } => {
                self.control.peer_admitted(node, incarnation, turn)
            }
            Event::Fence => self.control.fenced_by_shell(),
            Event::RecoverGroup0 { gone, reply } => self.control.recover_group0(&gone, reply, turn),
            Event::TransferLeadership { group, to, reply } => match self.touch(group) {
                Some(replica) => {
                    let member =
                        replica.raft.configuration().members.iter().find(|it| it.node == to);
                    match member.map(|member| member.replica) {
                        Some(to) => {
                            replica.leadership.transfer(&mut replica.raft, to, Some(reply), turn)
                        }
                        None => turn.reply(reply, Reply::Refused(Refusal::NotNow)),
                    }
                }
                None => turn.reply(reply, Reply::Refused(Refusal::NoReplica)),
            },
            Event::HandOver => self.control.announce(Change::HandOver, turn),
            Event::Misrouted { per_mille } => self.control.misrouted_per_mille = per_mille,
            Event::DataUnreadable { group, reason } => {
                if let Some(replica) = self.touch(group) {
                    replica.data_unreadable(reason, turn);
                }
            }
            Event::ReplaceData { group } => match self.touch(group) {
                Some(replica) if replica.raft.is_set_aside() => {
                    self.host(group).empty_replica(group, turn)
                }
                Some(replica) if group != GroupId::CLUSTER => replica.replace_data(turn),
                Some(_) | None => {}
            },
            Event::WallClock { unix_ms } => self.control.read_clock(unix_ms, turn),
            Event::DiskRoom(room) => {
                self.control.announce(Change::DiskRoom(room), turn);
                turn.rooms = self.control.host.peers.rooms.clone();
            }
            Event::StorePressure(pressure) => turn.flow.store = pressure,
            Event::Hold(hold) => self.control.announce(Change::Hold(hold), turn),
        }
        self.exchange(turn);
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
                if self.control.host.may_speak(from)
                    && let Some(replica) = self.touch(group)
                {
                    replica.step(from, message, turn);
                }
            }
            PeerMessage::OutlineRequest { group, from: replica } => {
                if self.control.host.may_speak(from)
                    && let Some(leader) = self.host(group).replicas.get_mut(group)
                {
                    leader.outline_requested(from, replica, turn);
                }
            }
            PeerMessage::Outline { group, from: leader, to, outline } => {
                if self.control.host.may_speak(from)
                    && let Some(replica) = self.touch(group)
                    && replica.raft.id == to
                    && replica.raft.may_speak_for(from, leader)
                {
                    replica.compare_logs(Member { replica: leader, node: from }, &outline, turn);
                }
            }
            PeerMessage::Heartbeat(heartbeat) => self.control.heartbeat(from, heartbeat, turn),
            PeerMessage::GroupHeartbeats { sent, heartbeats } => {
                self.group_heartbeats(from, sent, heartbeats, turn);
            }
            PeerMessage::GroupHeartbeatAnswers { sent, answers } => {
                if self.control.host.may_speak(from) {
                    for answer in answers {
                        self.host(answer.group).group_heartbeat_answer(from, (answer, sent), turn);
                    }
                }
            }
            PeerMessage::SleepHeartbeat(beat) => self.shard.host.sleep_heartbeat(from, &beat, turn),
            PeerMessage::SleepResponse(response) => {
                self.shard.host.sleep_response(from, response, turn);
            }
            PeerMessage::View(state) => {
                self.control.view_arrived(from, state, Vec::new(), turn);
            }
            PeerMessage::ViewChanges { changes, checksum } => {
                self.control.follow_changes(from, changes, checksum, turn);
            }
            PeerMessage::ViewRequest { known } => self.control.view_requested(from, known, turn),
            PeerMessage::Report(reports) => self.control.note_reports(reports, turn.now),
            PeerMessage::Digest { group, replica, index, digest } => {
                if let Some(it) = self.touch(group) {
                    it.verifier.digest_arrived(
                        &it.raft,
                        &mut it.proposer,
                        replica,
                        index,
                        digest.map(|digest| *digest),
                        turn,
                    );
                }
            }
            PeerMessage::Destroy { group, replica, .. } => {
                self.host(group).destroy(from, group, replica, turn)
            }
            PeerMessage::Destroyed { group, replica } => {
                self.host(group).replica_destroyed(group, replica)
            }
            PeerMessage::Orphan { group, replica } => {
                self.host(group).orphan(from, group, replica, turn)
            }
            PeerMessage::SnapshotFailed { group, replica, reason } => {
                if let Some(it) = self.touch(group) {
                    it.transfers.failed(&mut it.raft, &mut it.offers, replica, reason, turn);
                }
            }
            PeerMessage::SnapshotTaking { group, replica, progress } => {
                if let Some(it) = self.touch(group) {
                    it.transfers.progress_reported(&mut it.raft, replica, progress, turn);
                }
            }
        }
    }

    /// Heartbeats of groups at rest that another node leads.
    fn group_heartbeats(
        &mut self,
        from: NodeId,
        sent: Time,
        heartbeats: Vec<GroupHeartbeat>,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.control.host.may_speak(from) {
            return;
        }
        let mut answers = Vec::with_capacity(heartbeats.len());
        for heartbeat in heartbeats {
            answers.extend(self.host(heartbeat.group).group_heartbeat(
                from,
                (heartbeat, sent),
                turn,
            ));
        }
        if answers.is_empty() {
            return;
        }
        let may_wait = answers.iter().all(|answer| answer.group == GroupId::CLUSTER);
        let message = PeerMessage::GroupHeartbeatAnswers { sent: turn.now, answers };
        let answer = Effect::Send { to: from, message };
        // The leader's pulse may be faster than this node's: then one response waits for the next heartbeat.
        turn.effects.extend(if may_wait {
            self.group0_answer.replace(answer)
        } else {
            Some(answer)
        });
    }

    fn synced(&mut self, sync: SyncId, turn: &mut Turn<'_, R>) {
        let completed = self.disk.completed(sync, turn.now);
        turn.effects.extend(completed.effects);
        for group in completed.groups {
            if let Some(replica) = self.touch(group) {
                replica.synced(sync, turn);
            }
        }
    }
}
