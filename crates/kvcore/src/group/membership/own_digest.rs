//! A replica's newest digest, from the request until nothing needs it.
//!
//! A digest describes one generation of the data at one committed index, so it stays true under any
//! leader. The replica keeps it, and a comparison that was interrupted collects it again. A follower
//! that is still computing asks its leader whether the digest is wanted, and stops if it is not.

use std::time::Duration;

use placement::NodeId;

use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{Generation, LogIndex, Version};
use crate::level::Level;
use crate::message::{DigestOrigin, PeerMessage};
use crate::partition::PartitionDigest;
use crate::time::Time;

/// What a digest is computed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Move,
    Scrub,
}

#[derive(Debug)]
pub(super) struct OwnDigest {
    pub index: LogIndex,
    pub purpose: Purpose,
    pub since: Time,
    /// The digest and how long it took. `None` while it is being computed.
    pub result: Option<(PartitionDigest, Duration)>,
    /// Whether its comparison has ended, so that resuming it would only repeat the result.
    pub is_compared: bool,
    generation: Generation,
    copied_from: Option<NodeId>,
    is_independent: bool,
    version: Version,
    /// The time of the last scrub command that the node knew when it began to read.
    scrub_requested_ms: u64,
}

impl OwnDigest {
    /// Requests from the driver the digest of the state after the turn's batch.
    pub fn request<R>(
        raft: &RaftGroup,
        index: LogIndex,
        purpose: Purpose,
        turn: &mut Turn<'_, R>,
    ) -> Self {
        let generation = raft.log().record.generation;
        turn.effects.push(Effect::ComputeDigest {
            group: raft.group,
            index,
            generation,
            state: Box::new(raft.log().progress.state),
            is_background: purpose == Purpose::Scrub,
        });

        Self {
            index,
            purpose,
            since: turn.now,
            result: None,
            is_compared: false,
            generation,
            copied_from: raft.log().record.copied_from,
            is_independent: raft.log().record.is_independent(),
            version: raft.log().progress.state.version,
            scrub_requested_ms: scrub_requested_ms(turn),
        }
    }

    pub fn is_computing(&self) -> bool {
        self.result.is_none()
    }

    /// Returns whether the digest may still take part in a comparison. An operator who requests a
    /// scrub expects the data to be read again.
    pub fn is_valid<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        let predates_request =
            self.purpose == Purpose::Scrub && self.scrub_requested_ms != scrub_requested_ms(turn);

        self.generation == raft.log().record.generation
            && !raft.is_damaged()
            && !raft.is_set_aside()
            && !predates_request
    }

    /// Returns the origin as the cluster's feature level reports it.
    pub fn origin(&self, level: Level) -> DigestOrigin {
        DigestOrigin {
            generation: Some(self.generation),
            copied_from: self.copied_from,
            is_independent: self.is_independent && level >= Level::VERDICTS,
            version: if level >= Level::VERDICTS { self.version } else { Version::default() },
        }
    }

    /// Sends the result to the leader's node. `digest` is `None` if the data is unreadable.
    pub fn send<R>(
        &self,
        raft: &RaftGroup,
        to: NodeId,
        digest: Option<&PartitionDigest>,
        turn: &mut Turn<'_, R>,
    ) {
        let level = if turn.faults.level_ignored() { Level::NEWEST } else { turn.level };
        let message = PeerMessage::Digest {
            group: raft.group,
            replica: raft.id,
            index: self.index,
            digest: digest.cloned().map(Box::new),
            origin: self.origin(level),
        };
        turn.effects.push(Effect::Send { to, message });
    }
}

fn scrub_requested_ms<R>(turn: &Turn<'_, R>) -> u64 {
    turn.view.as_ref().map_or(0, |view| view.scrub_requested_ms)
}
