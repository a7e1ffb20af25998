//! Receives snapshots on a follower that cannot catch up from the log.
//!
//! A snapshot is downloaded into a generation of its own, and one batch then switches the replica
//! to that generation. [`super::offers`] builds and offers snapshots, and [`super::transfers`]
//! tracks transfers on the leader.
//!
//! A transfer can resume after an interruption. Its chunks stay on disk until the generation is
//! swept. If any leader offers the same manifest again, the download continues in the same
//! generation. If the source falls silent, a download waits for it in proportion to the work done.

use std::time::Duration;

use placement::NodeId;
use raft::eraftpb::Message;

use super::offers::OFFER_STALLS_MAX;
use crate::codec;
use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::replication::leadership::Leadership;
use crate::group::turn::Turn;
use crate::ids::{Generation, LogIndex, ReplicaId};
use crate::message::{PeerMessage, TransferFailure, TransferProgress};
use crate::settings::Settings;
use crate::snapshot::SnapshotManifest;
use crate::storage::PartialTransfer;
use crate::time::Time;

/// A download waits for a silent source for the time that it has run, divided by this.
const SOURCE_WAIT_DIVISOR: u32 = 4;

/// A replica that is damaged again after this many repairs waits before the next one, twice as long
/// each time. Its alarm is on meanwhile.
const IMMEDIATE_REPAIRS: u32 = 3;
/// The longest such wait. Repairs that are twice as far apart do not count as repeated.
const REPAIR_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The snapshots that a replica is receiving or has partly received.
#[derive(Debug)]
pub(crate) struct IncomingSnapshots {
    generation_max: Generation,
    current: Option<Download>,
    partial: Option<Partial>,
    /// The number of repeated repairs, and the time of the last one.
    repairs: Option<(u32, Time)>,
}

/// The result of handling a leader's snapshot offer.
pub(crate) enum OfferResult {
    /// The snapshot or its sender's term is outdated. raft-rs can handle the message without the
    /// data.
    Outdated,
    /// A download into this generation has started.
    Started(Generation),
    /// The manifest cannot be decoded, the current download continues, or a repair must wait.
    Ignored,
}

/// A snapshot download.
#[derive(Debug)]
struct Download {
    offer: Message,
    manifest: SnapshotManifest,
    generation: Generation,
    bytes: u64,
    began: Time,
    /// When the last new chunk arrived.
    progressed: Time,
    /// When to ask a silent source again. `None` while the driver is fetching chunks.
    retry_at: Option<Time>,
    /// When progress was last reported, and to which leader.
    last_report: (Time, Option<ReplicaId>),
    /// Whether all data has arrived and the offer was passed to raft-rs. A complete download cannot
    /// be superseded.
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

    /// Returns whether waiting for a silent source is still cheaper than starting over. The source
    /// does not keep an unused snapshot for long.
    fn is_worth_waiting(&self, now: Time, settings: &Settings) -> bool {
        let invested = self.progressed.since(self.began);
        let kept_for = settings.scaled(settings.snapshot_stall) * OFFER_STALLS_MAX;
        now.since(self.progressed) < (invested / SOURCE_WAIT_DIVISOR).min(kept_for * 2 / 3)
    }

    fn fetch<R>(&self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        turn.effects.push(Effect::ReceiveSnapshot {
            group: raft.group,
            manifest: Box::new(self.manifest.clone()),
            generation: self.generation,
            is_repair: raft.is_damaged(),
        });
    }

    /// Returns whether an offer from the current leader supersedes this download.
    ///
    /// A leader makes no offer to a replica that is receiving a usable snapshot, except briefly
    /// before it learns of the download. Only a newer snapshot wins, because an offer that was
    /// delayed in transit is older than the current one.
    fn is_superseded_by(&self, index: u64, manifest: &SnapshotManifest) -> bool {
        let newer = index > self.index()
            || index == self.index()
                && (manifest.source != self.manifest.source || manifest.id > self.manifest.id);
        !self.complete && newer && *manifest != self.manifest
    }
}

/// An interrupted download whose chunks are still on disk.
#[derive(Debug)]
struct Partial {
    manifest: SnapshotManifest,
    generation: Generation,
    since: Time,
}

impl IncomingSnapshots {
    pub fn generation_max(&self) -> Generation {
        self.generation_max
    }

    /// Returns whether there is neither a current nor an interrupted download.
    pub fn is_idle(&self) -> bool {
        self.current.is_none() && self.partial.is_none()
    }

    pub fn is_downloading(&self) -> bool {
        self.current.is_some()
    }

    /// Allocates a generation that has never been used.
    pub fn next_generation(&mut self) -> Generation {
        self.generation_max = Generation(self.generation_max.get() + 1);
        self.generation_max
    }

    /// Takes the complete download that raft-rs is installing.
    pub fn take_complete(&mut self) -> (Generation, SnapshotManifest) {
        let download = self.current.take();
        let download =
            download.expect("raft-rs sees a partition's snapshot only after its download");
        (download.generation, download.manifest)
    }

    pub fn new(generation_max: Generation) -> Self {
        Self { generation_max, current: None, partial: None, repairs: None }
    }

    /// Records that damaged data was replaced.
    pub fn note_repair(&mut self, now: Time) {
        let recent = self.repairs.filter(|(_, at)| now.since(*at) < 2 * REPAIR_DELAY_MAX);
        self.repairs = Some((recent.map_or(0, |(count, _)| count) + 1, now));
    }

    pub fn is_repair_delayed(&self, now: Time) -> bool {
        let Some((count, at)) = self.repairs else { return false };
        let Some(doublings) = count.checked_sub(IMMEDIATE_REPAIRS) else { return false };
        let delay = Duration::from_secs(2_u64.saturating_pow(doublings));
        now.since(at) < delay.min(REPAIR_DELAY_MAX)
    }
}

impl IncomingSnapshots {
    /// Registers a download that was in progress when the node stopped.
    pub fn recover_partial(&mut self, stored: PartialTransfer, now: Time) {
        let PartialTransfer { group: _, generation, manifest } = stored;
        self.generation_max = self.generation_max.max(generation);
        self.partial = Some(Partial { manifest, generation, since: now });
    }

    /// Handles a leader's offer of a partition snapshot. The message must not reach raft-rs before
    /// the data has arrived.
    pub fn on_offer<R>(
        &mut self,
        raft: &RaftGroup,
        leadership: &mut Leadership<R>,
        message: &Message,
        turn: &mut Turn<'_, R>,
    ) -> OfferResult {
        let inner = &raft.raw.raft;
        let metadata = message.get_snapshot().get_metadata();
        // A damaged replica needs a snapshot even at the commit index that it already has.
        let is_known = match raft.is_damaged() {
            true => metadata.index < inner.raft_log.committed,
            false => metadata.index <= inner.raft_log.committed,
        };
        if is_known || message.term < inner.term {
            return OfferResult::Outdated;
        }

        let Ok(manifest) = codec::decode::<SnapshotManifest>(&message.get_snapshot().data) else {
            return OfferResult::Ignored;
        };

        // The offer counts as contact from the leader, although raft-rs does not see it until the
        // download ends.
        if inner.term == message.term && inner.leader_id == message.from {
            leadership.note_leader_contact(turn);
        }

        let is_delayed = raft.is_damaged() && self.is_repair_delayed(turn.now);
        if is_delayed || raft.is_older_than_requested(message) {
            return OfferResult::Ignored;
        }

        if let Some(incoming) = &mut self.current {
            if incoming.manifest == manifest {
                incoming.offer = message.clone();
                self.report_progress(raft, turn);
                return OfferResult::Ignored;
            }
            if !incoming.is_superseded_by(metadata.index, &manifest) {
                self.report_progress(raft, turn);
                return OfferResult::Ignored;
            }

            let generation = incoming.generation;
            self.current = None;
            raft.sweep_generation(generation, turn);
        }

        OfferResult::Started(self.begin(raft, message, manifest, turn))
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
                    raft.sweep_generation(partial.generation, turn);
                }
                self.next_generation()
            }
        };

        let download = Download {
            offer: offer.clone(),
            manifest,
            generation,
            bytes: 0,
            began: turn.now,
            progressed: turn.now,
            retry_at: None,
            last_report: (Time::ZERO, None),
            complete: false,
        };
        download.fetch(raft, turn);
        self.current = Some(download);

        self.report_progress(raft, turn);
        generation
    }

    /// Records how many bytes of the current download have arrived.
    pub fn note_progress(&mut self, generation: Generation, bytes: u64, now: Time) {
        if let Some(incoming) = &mut self.current
            && incoming.generation == generation
        {
            if bytes > incoming.bytes {
                incoming.progressed = now;
            }
            incoming.bytes = bytes;
        }
    }

    /// Reports the download's progress to the leader, which keeps the log, and to the source, which
    /// keeps the snapshot.
    fn report_progress<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let leader = raft.leader();
        let offerer = self.current.as_ref().map(|incoming| ReplicaId(incoming.offer.from));
        let to: Option<NodeId> = leader.or(offerer).and_then(|replica| raft.node_of(replica));
        let group = raft.group;
        let replica = raft.id;
        let Some(incoming) = &mut self.current else { return };
        incoming.last_report = (turn.now, leader);

        let progress = TransferProgress {
            index: LogIndex(incoming.index()),
            bytes_done: incoming.bytes,
            bytes_total: incoming.bytes_total(),
        };
        let source = Some(incoming.manifest.source).filter(|source| Some(*source) != to);
        for to in to.into_iter().chain(source) {
            let message = PeerMessage::ReceivingSnapshot { group, replica, progress };
            turn.effects.push(Effect::Send { to, message });
        }
    }

    /// Reports the download's progress if the leader has changed, or the last report is old.
    pub fn report_if_due<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let is_due = self.current.as_ref().is_some_and(|incoming| {
            let (at, reported_to) = incoming.last_report;
            reported_to != raft.leader() || turn.now.since(at) >= progress_interval(turn.settings)
        });
        if is_due {
            self.report_progress(raft, turn);
        }
    }

    /// Handles the end of a download. On success, returns the offer to step into raft-rs.
    pub fn on_download_ended<R>(
        &mut self,
        raft: &RaftGroup,
        generation: Generation,
        outcome: Result<(), TransferFailure>,
        turn: &mut Turn<'_, R>,
    ) -> Option<Message> {
        let Some(incoming) = self.current.take_if(|incoming| incoming.generation == generation)
        else {
            raft.sweep_generation(generation, turn);
            return None;
        };

        if outcome == Err(TransferFailure::Stalled)
            && incoming.is_worth_waiting(turn.now, turn.settings)
        {
            let retry_at = Some(turn.now + turn.settings.snapshot_retry_min);
            self.current = Some(Download { retry_at, ..incoming });
            return None;
        }

        if let Err(reason) = outcome {
            let offerer = ReplicaId(incoming.offer.from);
            let to = raft.leader_node().or_else(|| raft.node_of(offerer));
            if let Some(to) = to {
                let group = raft.group;
                let replica = raft.id;
                let message =
                    PeerMessage::SnapshotFailed { group, replica, reason: reason.clone() };
                turn.effects.push(Effect::Send { to, message });
            }

            if let TransferFailure::Storage(_) = reason {
                // After a storage error, the state of the chunks is unknown.
                raft.sweep_generation(generation, turn);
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

        // A snapshot contains only committed state, so an earlier leader's offer is as valid as the
        // current leader's.
        if offer.term < raft.raw.raft.term
            && let Some(leader) = raft.leader()
        {
            offer.term = raft.raw.raft.term;
            offer.from = leader.get();
        }
        Some(offer)
    }

    /// Deletes a complete snapshot unless raft-rs has accepted it for its next `Ready`.
    pub fn discard_unused<R>(
        &mut self,
        raft: &RaftGroup,
        generation: Generation,
        turn: &mut Turn<'_, R>,
    ) {
        if raft.raw.raft.snap().is_none() {
            self.current = None;
            raft.sweep_generation(generation, turn);
        }
    }

    /// Reports progress, asks a silent source again, and deletes an interrupted download that was not
    /// resumed in time.
    pub fn tick<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.report_if_due(raft, turn);
        if let Some(incoming) = &mut self.current
            && incoming.retry_at.take_if(|at| turn.now >= *at).is_some()
        {
            incoming.fetch(raft, turn);
        }

        let keep = turn.settings.snapshot_retention;
        let old = self.partial.take_if(|partial| turn.now.since(partial.since) >= keep);
        if let Some(partial) = old {
            raft.sweep_generation(partial.generation, turn);
        }
    }

    /// Deletes all downloaded chunks, because the replica is stopping.
    pub fn abandon<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let incoming = self.current.take().map(|it| it.generation);
        let partial = self.partial.take().map(|it| it.generation);
        for generation in incoming.into_iter().chain(partial) {
            raft.sweep_generation(generation, turn);
        }
    }
}

/// Returns the interval between progress reports. It is short enough that a few lost messages do
/// not look like a stall.
fn progress_interval(settings: &Settings) -> Duration {
    settings.snapshot_stall / 4
}
