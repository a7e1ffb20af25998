//! Snapshots on their way in: taken by a follower whose place in the log is gone into a generation
//! of their own, and put in place of everything in one batch. How they are offered is in
//! [`super::offers`], the leader's record of transfers in [`super::transfers`].
//!
//! A copy outlives what interrupts it: the chunks stay on disk until the generation is swept, and
//! the same manifest, offered again by whoever leads, is taken into the same generation.

use placement::NodeId;
use raft::eraftpb::Message;

use crate::codec;
use crate::event::Effect;
use crate::group::leadership::Leadership;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{Generation, LogIndex, ReplicaId};
use crate::message::{CopyFailure, CopyProgress, PeerMessage};
use crate::settings::Settings;
use crate::snapshot::SnapshotManifest;
use crate::storage::PartialCopy;
use crate::time::Time;

/// The snapshots on their way to a replica.
#[derive(Debug)]
pub(crate) struct Incoming {
    generation_max: Generation,
    current: Option<Download>,
    partial: Option<Partial>,
}

/// What came of a leader's offer.
pub(crate) enum Offered {
    /// The replica has no use for it, and raft-rs can say so.
    Outdated,
    /// It is being received into this generation.
    Begun(Generation),
    /// It is unreadable, or the replica keeps receiving what it has begun.
    Ignored,
}

/// A snapshot that is being taken.
#[derive(Debug)]
struct Download {
    offer: Message,
    manifest: SnapshotManifest,
    generation: Generation,
    bytes: u64,
    /// When the leader was last told, and which.
    told: (Time, Option<ReplicaId>),
    /// All of it is here and raft-rs has it: nothing takes its place any more.
    complete: bool,
}

impl Download {
    fn index(&self) -> u64 {
        self.offer.get_snapshot().get_metadata().index
    }

    /// The size of a streamed snapshot is known only at its end.
    fn bytes_total(&self) -> u64 {
        if self.complete { self.bytes } else { self.manifest.bytes.max(self.bytes) }
    }

    /// Whether an offer of the present leader takes the place of what is being taken. A leader does
    /// not offer to a replica that takes something useful, but for the moment in which it does not
    /// know; an offer that was delayed on its way is older than the one that came before it.
    fn gives_way_to(&self, index: u64, manifest: &SnapshotManifest) -> bool {
        let newer = index > self.index()
            || index == self.index()
                && (manifest.source != self.manifest.source || manifest.id > self.manifest.id);
        !self.complete && newer && *manifest != self.manifest
    }
}

/// A copy that ended early: its chunks are on disk.
#[derive(Debug)]
struct Partial {
    manifest: SnapshotManifest,
    generation: Generation,
    since: Time,
}

impl Incoming {
    pub fn generation_max(&self) -> Generation {
        self.generation_max
    }

    /// Whether no snapshot is being received, nor kept in part.
    pub fn is_idle(&self) -> bool {
        self.current.is_none() && self.partial.is_none()
    }

    /// The snapshot that raft-rs installs.
    pub fn take_complete(&mut self) -> (Generation, SnapshotManifest) {
        let download = self.current.take();
        let download =
            download.expect("raft-rs sees a partition's snapshot only when its data is here");
        (download.generation, download.manifest)
    }

    pub fn new(generation_max: Generation) -> Self {
        Self { generation_max, current: None, partial: None }
    }
}

impl Incoming {
    /// A copy that was under way when the node stopped.
    pub fn partial_found(&mut self, copy: PartialCopy, now: Time) {
        let PartialCopy { group: _, generation, manifest } = copy;
        self.generation_max = self.generation_max.max(generation);
        self.partial = Some(Partial { manifest, generation, since: now });
    }

    /// A leader offers a partition's snapshot. raft-rs must not see the message before the data is here.
    pub fn offered<R>(
        &mut self,
        raft: &RaftGroup,
        leadership: &mut Leadership<R>,
        message: &Message,
        turn: &mut Turn<'_, R>,
    ) -> Offered {
        let inner = &raft.raw.raft;
        let metadata = message.get_snapshot().get_metadata();
        // A replica that cannot read its data asked for what it has.
        let is_known = match raft.is_damaged() {
            true => metadata.index < inner.raft_log.committed,
            false => metadata.index <= inner.raft_log.committed,
        };
        if is_known || message.term < inner.term {
            return Offered::Outdated;
        }
        let Ok(manifest) = codec::decode::<SnapshotManifest>(&message.get_snapshot().data) else {
            return Offered::Ignored;
        };
        // Taking a snapshot may last longer than a leader: hearing of it is a sign of life.
        if inner.term == message.term && inner.leader_id == message.from {
            leadership.heard_from_leader(turn);
        }
        if let Some(incoming) = &mut self.current {
            if incoming.manifest == manifest {
                incoming.offer = message.clone();
                self.report_progress(raft, turn);
                return Offered::Ignored;
            }
            if !incoming.gives_way_to(metadata.index, &manifest) {
                self.report_progress(raft, turn);
                return Offered::Ignored;
            }
            let generation = incoming.generation;
            self.current = None;
            raft.sweep(generation, turn);
        }
        Offered::Begun(self.begin(raft, message, manifest, turn))
    }

    fn begin<R>(
        &mut self,
        raft: &RaftGroup,
        offer: &Message,
        manifest: SnapshotManifest,
        turn: &mut Turn<'_, R>,
    ) -> Generation {
        let generation = match self.partial.take() {
            Some(partial) if partial.manifest == manifest => partial.generation,
            partial => {
                if let Some(partial) = partial {
                    raft.sweep(partial.generation, turn);
                }
                self.generation_max = Generation(self.generation_max.get() + 1);
                self.generation_max
            }
        };
        turn.effects.push(Effect::ReceiveSnapshot {
            group: raft.group,
            manifest: manifest.clone(),
            generation,
        });
        self.current = Some(Download {
            offer: offer.clone(),
            manifest,
            generation,
            bytes: 0,
            told: (Time::ZERO, None),
            complete: false,
        });
        self.report_progress(raft, turn);
        generation
    }

    /// A chunk of the snapshot that is being taken is here.
    pub fn progressed(&mut self, generation: Generation, bytes: u64) {
        if let Some(incoming) = &mut self.current
            && incoming.generation == generation
        {
            incoming.bytes = bytes;
        }
    }

    /// Tells the leader that a snapshot is being taken, wherever it comes from.
    fn report_progress<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let leader = raft.leader();
        let offerer = self.current.as_ref().map(|incoming| ReplicaId(incoming.offer.from));
        let to: Option<NodeId> = leader.or(offerer).and_then(|replica| raft.node_of(replica));
        let (group, replica) = (raft.group, raft.id);
        let Some(incoming) = &mut self.current else { return };
        incoming.told = (turn.now, leader);
        if let Some(to) = to {
            let progress = CopyProgress {
                index: LogIndex(incoming.index()),
                bytes_done: incoming.bytes,
                bytes_total: incoming.bytes_total(),
            };
            let message = PeerMessage::SnapshotTaking { group, replica, progress };
            turn.effects.push(Effect::Send { to, message });
        }
    }

    /// The shell has taken a snapshot, or given up. Returns the offer for raft-rs if all data is here.
    pub fn ended<R>(
        &mut self,
        raft: &RaftGroup,
        generation: Generation,
        outcome: Result<(), CopyFailure>,
        turn: &mut Turn<'_, R>,
    ) -> Option<Message> {
        let Some(incoming) = self.current.take_if(|incoming| incoming.generation == generation)
        else {
            raft.sweep(generation, turn);
            return None;
        };
        if let Err(reason) = outcome {
            let offerer = ReplicaId(incoming.offer.from);
            let to = raft.leader_node().or_else(|| raft.node_of(offerer));
            if let Some(to) = to {
                let (group, replica) = (raft.group, raft.id);
                let message =
                    PeerMessage::SnapshotFailed { group, replica, reason: reason.clone() };
                turn.effects.push(Effect::Send { to, message });
            }
            if let CopyFailure::Storage(_) = reason {
                // Nothing is known of what is there.
                raft.sweep(generation, turn);
                return None;
            }
            let manifest = incoming.manifest;
            self.partial = Some(Partial { manifest, generation, since: turn.now });
            return None;
        }
        let mut offer = incoming.offer.clone();
        let is_streamed = incoming.manifest.is_streamed;
        let bytes = if is_streamed { incoming.bytes } else { incoming.manifest.bytes };
        self.current = Some(Download { complete: true, bytes, ..incoming });
        if is_streamed {
            self.report_progress(raft, turn);
        }
        // What a snapshot holds is committed whoever leads: an offer of an earlier leader is as
        // good as one of the present leader.
        if offer.term < raft.raw.raft.term
            && let Some(leader) = raft.leader()
        {
            offer.term = raft.raw.raft.term;
            offer.from = leader.get();
        }
        Some(offer)
    }

    /// Deletes a complete snapshot unless raft-rs is about to hand it out in its next ready.
    pub fn discard_unused<R>(
        &mut self,
        raft: &RaftGroup,
        generation: Generation,
        turn: &mut Turn<'_, R>,
    ) {
        if raft.raw.raft.snap().is_none() {
            self.current = None;
            raft.sweep(generation, turn);
        }
    }

    /// Reports progress to the leader, and deletes chunks that nobody has resumed.
    pub fn tick<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let leader = raft.leader();
        let due = self.current.as_ref().is_some_and(|incoming| {
            let (at, told) = incoming.told;
            told != leader || turn.now.since(at) >= sign_of_life(turn.settings)
        });
        if due {
            self.report_progress(raft, turn);
        }
        let keep = turn.settings.copy_keep;
        let old = self.partial.take_if(|partial| turn.now.since(partial.since) >= keep);
        if let Some(partial) = old {
            raft.sweep(partial.generation, turn);
        }
    }

    /// The replica ends: its chunks are deleted.
    pub fn abandon<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let incoming = self.current.take().map(|it| it.generation);
        let partial = self.partial.take().map(|it| it.generation);
        for generation in incoming.into_iter().chain(partial) {
            raft.sweep(generation, turn);
        }
    }
}

/// How often a replica says that it is taking a snapshot: often enough that a few lost messages
/// are not taken for a stall.
fn sign_of_life(settings: &Settings) -> std::time::Duration {
    settings.snapshot_stall / 4
}
