//! Dispatches each event and peer message to the control or the shard.

use placement::NodeId;

use super::parts::{ControlLink, Parts};
use super::shard::waves::ClientWrite;
use crate::configuration::Member;
use crate::event::{Effect, Event, Reply};
use crate::group::{GroupCommand, Replica, Turn, Waiter};
use crate::ids::{GroupId, SyncId};
use crate::message::{GroupHeartbeat, PeerMessage, TransferFailure};
use crate::rejection::Rejection;
use crate::shard_message::Change;
use crate::time::Time;

impl<R> Parts<R> {
    fn touch(&mut self, group: GroupId) -> Option<&mut Replica<R>> {
        self.host(group).touch(group)
    }

    pub fn handle(&mut self, event: Event<R>, turn: &mut Turn<'_, R>) {
        match event {
            Event::Peer { from, messages } => {
                for message in messages {
                    if !self.is_fenced() {
                        self.peer_message(from, message, turn);
                        self.exchange(turn);
                    }
                }
            }
            Event::Write { partition, command, reply, wait_until, stamp } => {
                self.shard.load.note_request();
                let write = ClientWrite { partition, command, reply, wait_until, stamp };
                self.shard.waves.add(write, &mut self.shard.host, turn);
            }
            Event::Read { partition, reply } => {
                self.shard.load.note_request();
                match self.touch(GroupId::of_partition(partition)) {
                    Some(replica) => replica.reads.submit(&replica.raft, reply, turn),
                    None => turn.reply(reply, turn.no_replica()),
                }
            }
            Event::AnnounceCommit { partition } => {
                if let Some(replica) = self.touch(GroupId::of_partition(partition)) {
                    replica.announce_commit();
                }
            }
            Event::RenewLease { partition } => {
                if let Some(replica) = self.touch(GroupId::of_partition(partition)) {
                    replica.renew_lease();
                }
            }
            Event::DelayWrites { partition, delay } => {
                if let Some(replica) = self.touch(GroupId::of_partition(partition)) {
                    replica.proposer.lock_queue.delay(delay);
                    replica.proposer.release_unblocked(&replica.raft, turn);
                }
            }
            Event::Synced { sync } => self.synced(sync, turn),
            Event::EntriesFetched { group, low, entries } => {
                self.host(group).entries_fetched(group, low, entries, turn);
            }
            Event::LogUnreadable { group, through, reply } => {
                let outcome = self.host(group).log_unreadable(group, through, turn);
                turn.reply_all(reply, &outcome);
            }
            Event::Prefetched { ticket, rows } => {
                if let Some(replica) = self.touch(GroupId::of_partition(ticket.partition)) {
                    replica.machine.prefetched(ticket, rows);
                }
            }
            Event::SnapshotBuilt { group, snapshot } => {
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_built(snapshot.map(|built| *built), turn);
                }
            }
            Event::SnapshotChunkSent { group, to } => {
                if let Some(replica) = self.touch(group) {
                    replica.transfers.chunk_served(
                        &replica.raft,
                        &mut replica.offers,
                        to,
                        turn.now,
                    );
                }
            }
            Event::SnapshotChunkReceived { group, generation, bytes } => {
                if let Some(replica) = self.touch(group) {
                    replica.incoming.note_progress(generation, bytes, turn.now);
                }
            }
            Event::SnapshotReceived { group, generation, outcome } => {
                // The view was adopted because this replica had nothing that the recovery lacks. A
                // snapshot from before the recovery could change that.
                let host = self.host(group);
                let is_superseded =
                    host.replicas.get(group).is_some_and(|it| host.is_superseded(it));
                let outcome =
                    if is_superseded { Err(TransferFailure::SnapshotMissing) } else { outcome };
                if let Some(replica) = self.touch(group) {
                    replica.snapshot_received(generation, outcome, turn);
                }
            }
            Event::RetryTransfers => {
                self.hosts_mut().for_each(|host| host.retry_transfers(turn.now));
            }
            Event::Resumed => self.shard.reject_stale_writes(turn),
            Event::DigestComputed { group, index, digest } => {
                if let Some(replica) = self.touch(group) {
                    // Without a failed read, the data is unchecked rather than unreadable.
                    if digest.is_none() && !replica.rebuilder.has_failed_reads {
                        replica.verifier.retry_scrub(index, turn);
                    }
                    replica.verifier.own_digest(
                        &replica.raft,
                        &mut replica.proposer,
                        index,
                        digest,
                        turn,
                    );
                }
            }
            Event::SizeEstimated { group, bytes } => {
                if let Some(replica) = self.touch(group) {
                    replica.proposer.log_retention.note_size(bytes);
                }
            }
            Event::ExpiredFound { group, due, next_ms } => {
                if let Some(replica) = self.touch(group) {
                    replica.expiry.search_completed(
                        &replica.raft,
                        &mut replica.proposer,
                        due,
                        next_ms,
                        turn,
                    );
                }
            }
            Event::PeerAdmitted { node, incarnation } => {
                self.peer_admitted(node, incarnation, turn)
            }
            Event::Fence => self.fence(),
            Event::TransferLeadership { group, to, reply } => match self.touch(group) {
                Some(replica) => {
                    let member =
                        replica.raft.configuration().members.iter().find(|it| it.node == to);
                    match member.map(|member| member.replica) {
                        Some(to) => {
                            replica.leadership.transfer(&mut replica.raft, to, Some(reply), turn)
                        }
                        None => turn.reply(reply, Reply::Rejected(Rejection::NotNow)),
                    }
                }
                None => turn.reply(reply, turn.no_replica()),
            },
            Event::DataUnreadable { group, generation, reason } => {
                if let Some(replica) = self.touch(group)
                    && generation.is_none_or(|read| read == replica.raft.log().record.generation)
                {
                    replica.data_unreadable(reason, turn);
                }
            }
            Event::ReplaceData { group } => match self.touch(group) {
                Some(replica) if replica.raft.is_set_aside() => {
                    self.host(group).wipe_replica(group, turn)
                }
                Some(replica) if group != GroupId::CLUSTER => replica.distrust_data(turn),
                Some(_) | None => {}
            },
            Event::DiscardUnreadable(discard) => {
                if let Some(replica) = self.touch(GroupId::of_partition(discard.partition)) {
                    replica.discard_unreadable(discard.evicted, turn);
                }
            }
            Event::RebuildEnded { group, generation, outcome } => {
                if let Some(replica) = self.touch(group) {
                    replica.rebuilder.attempt_ended(&replica.raft, generation, outcome, turn);
                }
            }
            Event::ShardMessage { shard: _, message } => self.receive(message, turn),
            event => self.control_event(event, turn),
        }

        self.exchange(turn);
    }

    fn control_event(&mut self, event: Event<R>, turn: &mut Turn<'_, R>) {
        let ControlLink::Local(control, _) = &mut self.link else {
            unreachable!("events for the control go to the first shard");
        };

        match event {
            Event::Cluster { mut command, reply } => {
                command.set_time(turn.clocks.wall_ms(turn.now));
                let waiter = Waiter::new(reply, Time::ZERO, turn);
                control.host.submit(GroupId::CLUSTER, GroupCommand::Cluster(command), waiter, turn);
            }
            Event::AdoptView(state) => control.offer_view(state, turn),
            Event::RecoverGroup0 { lost_nodes, reply } => {
                control.recover_group0(&lost_nodes, reply, turn)
            }
            Event::HandOver => control.hand_over(turn),
            Event::SegmentsSent(sent) => control.note_segments(&sent, turn),
            Event::Measured(measured) => control.measure_health(measured, turn),
            Event::Stalled(stall) => control.note_stall(stall, turn),
            Event::Misrouted { per_mille } => control.misrouted_per_mille = per_mille,
            Event::WallClock { unix_ms } => control.read_clock(unix_ms, turn),
            Event::FreeSpace(free_space) => {
                control.announce(Change::FreeSpace(free_space), turn);
                turn.free_space = control.host.peers.free_space.clone();
            }
            Event::DiskHeadroom(headroom) => turn.flow.log_space.headroom = Some(headroom),
            Event::StorePressure(pressure) => turn.flow.store = pressure,
            Event::Hold(hold) => control.announce(Change::Hold(hold), turn),
            _ => unreachable!("the other events are for the shard"),
        }
    }

    fn peer_message(&mut self, from: NodeId, message: PeerMessage, turn: &mut Turn<'_, R>) {
        match message {
            PeerMessage::Raft { group, message } => {
                if self.shard.host.may_communicate(from) {
                    self.host(group).step(group, from, message, turn);
                }
            }
            PeerMessage::LogSummaryRequest { group, from: replica } => {
                if self.shard.host.may_communicate(from)
                    && let Some(leader) = self.host(group).replicas.get_mut(group)
                {
                    leader.log_summary_requested(from, replica, turn);
                }
            }
            PeerMessage::LogSummary { group, from: leader, to, log_summary } => {
                if self.shard.host.may_communicate(from)
                    && let Some(replica) = self.touch(group)
                    && replica.raft.id == to
                    && replica.raft.may_send_as(from, leader)
                {
                    replica.compare_logs(
                        Member { replica: leader, node: from },
                        &log_summary,
                        turn,
                    );
                }
            }
            PeerMessage::GroupHeartbeats { sent, heartbeats } => {
                self.group_heartbeats(from, sent, heartbeats, turn);
            }
            PeerMessage::GroupHeartbeatResponses { sent, responses } => {
                if self.shard.host.may_communicate(from) {
                    for response in responses {
                        self.host(response.group).group_heartbeat_response(
                            from,
                            (response, sent),
                            turn,
                        );
                    }
                }
            }
            PeerMessage::SleepHeartbeat(beat) => self.shard.host.sleep_heartbeat(from, &beat, turn),
            PeerMessage::SleepResponse(response) => {
                self.shard.host.sleep_response(from, response, turn);
            }
            PeerMessage::Heartbeat(_)
            | PeerMessage::View(_)
            | PeerMessage::ViewChanges { .. }
            | PeerMessage::ViewRequest { .. }
            | PeerMessage::Report(_) => self.control_message(from, message, turn),
            PeerMessage::InstallationRequest { group } => {
                if let Some(it) = self.touch(group) {
                    it.report_installation(from, turn);
                }
            }
            PeerMessage::Installation { group, installation } => {
                if let Some(it) = self.touch(group) {
                    it.verifier.installation_arrived(&it.raft, from, installation);
                }
            }
            PeerMessage::Digest { group, replica, index, digest, origin } => {
                if let Some(it) = self.touch(group) {
                    it.verifier.note_origin(replica, index, origin);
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
            PeerMessage::DigestQuery { group, index } => {
                if let Some(it) = self.host(group).replicas.get(group) {
                    it.verifier.digest_queried(&it.raft, from, index, turn);
                }
            }
            PeerMessage::DigestGone { group, replica, index } => {
                if let Some(it) = self.touch(group)
                    && it.raft.configuration().node_of(replica) == Some(from)
                {
                    it.verifier.digest_gone(&it.raft, replica, index, turn);
                }
            }
            PeerMessage::ComparisonRequest { group } => {
                if let Some(it) = self.touch(group) {
                    it.verifier.comparison_requested(&it.raft, from);
                }
            }
            PeerMessage::ReplicaQuery { group, query } => {
                let node = self.shard.host.node;
                if self.shard.host.may_communicate(from)
                    && let Some(replica) = self.touch(group)
                {
                    replica.surveyed(node, from, query, turn);
                }
            }
            PeerMessage::ReplicaState { group, state } => {
                if self.shard.host.may_communicate(from)
                    && let Some(replica) = self.touch(group)
                {
                    replica.state_reported(from, *state, turn);
                }
            }
            PeerMessage::Destroy { group, replica, .. } => {
                self.host(group).handle_destroy(from, group, replica, turn)
            }
            PeerMessage::Destroyed { group, replica } => {
                self.host(group).replica_destroyed(group, replica)
            }
            PeerMessage::Orphan { group, replica } => {
                self.host(group).handle_orphan(from, group, replica, turn)
            }
            PeerMessage::SnapshotFailed { group, replica, reason } => {
                if let Some(it) = self.touch(group) {
                    it.transfers.failed(&mut it.raft, &mut it.offers, replica, reason, turn);
                }
            }
            PeerMessage::ReceivingSnapshot { group, replica, progress } => {
                if let Some(it) = self.touch(group) {
                    if progress.bytes_done > 0 {
                        it.offers.note_awaited(progress.index, turn.now);
                    }
                    it.transfers.progress_reported(&mut it.raft, replica, progress, turn);
                }
            }
        }
    }

    fn control_message(&mut self, from: NodeId, message: PeerMessage, turn: &mut Turn<'_, R>) {
        let ControlLink::Local(control, _) = &mut self.link else {
            unreachable!("messages for the control go to the first shard");
        };
        match message {
            PeerMessage::Heartbeat(heartbeat) => control.handle_heartbeat(from, heartbeat, turn),
            PeerMessage::View(state) => control.view_arrived(from, state, Vec::new(), turn),
            PeerMessage::ViewChanges { changes, checksum } => {
                control.apply_view_changes(from, changes, checksum, turn);
            }
            PeerMessage::ViewRequest { known } => control.view_requested(from, known, turn),
            PeerMessage::Report(reports) => control.note_reports(reports, turn.now),
            _ => unreachable!("the other messages are for a group"),
        }
    }

    /// Handles the coalesced heartbeats of idle groups that a peer leads.
    fn group_heartbeats(
        &mut self,
        from: NodeId,
        sent: Time,
        heartbeats: Vec<GroupHeartbeat>,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.shard.host.may_communicate(from) {
            return;
        }

        let mut responses = Vec::with_capacity(heartbeats.len());
        for heartbeat in heartbeats {
            responses.extend(self.host(heartbeat.group).group_heartbeat(
                from,
                (heartbeat, sent),
                turn,
            ));
        }
        if responses.is_empty() {
            return;
        }

        let may_wait = responses.iter().all(|response| response.group == GroupId::CLUSTER);
        let message = PeerMessage::GroupHeartbeatResponses { sent: turn.now, responses };
        let response = Effect::Send { to: from, message };
        // A response for group 0 alone waits for this node's next heartbeat tick. If the leader's
        // interval is shorter, its next heartbeat releases the waiting response.
        if may_wait {
            let earlier = self.group0_response.replace(response);
            turn.effects.extend(earlier);
        } else {
            turn.effects.push(response);
        }
    }

    fn synced(&mut self, sync: SyncId, turn: &mut Turn<'_, R>) {
        let completed = self.disk.completed(sync, turn.now);
        turn.completed_syncs.note(sync, turn.now);
        turn.effects.extend(completed.effects);
        for group in completed.groups {
            if let Some(replica) = self.touch(group) {
                replica.process_completed_syncs(turn);
            }
        }
    }
}
