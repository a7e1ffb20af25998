//! The simulated network: cut links, and delayed, lost and duplicated messages.

use std::collections::BTreeMap;

use kvcore::GroupId;
use kvcore::identity::Incarnation;
use kvcore::message::PeerMessage;
use placement::NodeId;
use raft::eraftpb::MessageType;

use super::profile::{MILLIS, Profile, SECONDS};
use super::report::Counters;
use super::rng::Rng;

/// A message in flight.
#[derive(Clone, Debug)]
pub struct Envelope {
    pub from: usize,
    /// The identity that the sending machine had.
    pub sender: NodeId,
    /// The incarnation of the sending process.
    pub incarnation: Incarnation,
    pub to: usize,
    /// The sequence number on this link.
    pub sequence: u64,
    pub is_duplicate: bool,
    pub message: PeerMessage,
}

/// A delay for the next `MsgTimeoutNow` that a leader sends.
#[derive(Clone, Copy, Debug)]
pub struct LateTimeoutNow {
    pub from: usize,
    pub delay: u64,
}

/// A fault that fires when a node next sends a certain type of message in a group.
#[derive(Clone, Copy, Debug)]
pub struct MessageTrigger {
    pub from: usize,
    pub group: GroupId,
    /// Messages sent before this time are ignored.
    pub not_before: u64,
    pub fault: TriggeredFault,
}

/// The fault of a `MessageTrigger`.
#[derive(Clone, Copy, Debug)]
pub enum TriggeredFault {
    /// Pauses a leader that has just sent a heartbeat round. It resumes with the responses and
    /// client reads queued, and receives no later messages.
    PauseLeader { length: u64 },
    /// Cuts off a follower that has just confirmed a heartbeat round. The other follower is paused,
    /// and resumes with the next round queued when the first is ready to vote.
    ResumeFollower {
        /// The follower that is cut off from the leader.
        cut_off: usize,
        /// The paused follower.
        paused: usize,
        /// The time from the round until the paused follower resumes.
        delay: u64,
    },
    /// When one follower requests pre-votes, restarts the other, cut off from the leader, in time
    /// to receive the request.
    RestartVoter {
        leader: usize,
        /// The follower that restarts.
        voter: usize,
    },
}

impl MessageTrigger {
    /// Returns whether this message fires the trigger.
    #[must_use]
    pub fn matches(&self, from: usize, message: &PeerMessage, now: u64) -> bool {
        let PeerMessage::Raft { group, message } = message else { return false };
        if *group != self.group || from != self.from || now < self.not_before {
            return false;
        }
        match self.fault {
            TriggeredFault::PauseLeader { .. } | TriggeredFault::ResumeFollower { .. } => {
                message.get_msg_type() == MessageType::MsgHeartbeat && !message.context.is_empty()
            }
            TriggeredFault::RestartVoter { .. } => {
                message.get_msg_type() == MessageType::MsgRequestPreVote
            }
        }
    }
}

/// The links between nodes.
#[derive(Debug, Default)]
pub struct Network {
    cut_until: BTreeMap<(usize, usize), u64>,
    /// Until when the messages to each node are held back.
    held_until: BTreeMap<usize, u64>,
    sent: BTreeMap<(usize, usize), u64>,
    arrived: BTreeMap<(usize, usize), u64>,
    /// Set by the nemesis.
    pub late_timeout_now: Option<LateTimeoutNow>,
    /// Set by the nemesis.
    pub trigger: Option<MessageTrigger>,
    /// A node, and the time until which pre-vote requests to it are held back.
    pub hold_votes: Option<(usize, u64)>,
    /// A leader, and the time until which its appends are dropped. Its heartbeats still arrive, so
    /// it remains leader and its followers' logs stay equal.
    pub drop_appends: Option<(usize, u64)>,
    /// A node that receives no node heartbeats, and so no clock samples.
    pub drop_node_heartbeats: Option<usize>,
    /// Disables message loss, duplication and extra delays.
    pub is_reliable: bool,
}

impl Network {
    /// Cuts a link in one direction.
    pub fn cut(&mut self, from: usize, to: usize, until: u64) {
        let cut = self.cut_until.entry((from, to)).or_insert(0);
        *cut = until.max(*cut);
    }

    /// Holds back all messages to a node. They arrive at `until`, in order.
    pub fn hold(&mut self, to: usize, until: u64) {
        self.held_until.insert(to, until);
    }

    /// Returns until when the messages to a node are held back, if they are.
    #[must_use]
    pub fn held_until(&self, to: usize, now: u64) -> Option<u64> {
        self.held_until.get(&to).copied().filter(|until| now < *until)
    }

    /// Heals all cut links, and holds back no further messages.
    pub fn heal(&mut self) {
        self.cut_until.clear();
        self.held_until.clear();
    }

    /// Returns whether a link is cut in this direction.
    #[must_use]
    pub fn is_cut(&self, from: usize, to: usize, now: u64) -> bool {
        self.cut_until.get(&(from, to)).is_some_and(|until| now < *until)
    }

    /// Returns the arrival times of a message and its duplicates. A lost message is omitted.
    pub fn send(
        &mut self,
        (from, sender, incarnation, to): (usize, NodeId, Incarnation, usize),
        message: PeerMessage,
        now: u64,
        profile: &Profile,
        rng: &mut Rng,
        counters: &mut Counters,
    ) -> Vec<(u64, Envelope)> {
        let is_dropped =
            self.drop_node_heartbeats == Some(to) && matches!(message, PeerMessage::Heartbeat(_));
        if is_dropped || self.is_cut(from, to, now) {
            counters.messages_lost += 1;
            return Vec::new();
        }

        let sequence = self.sent.entry((from, to)).or_insert(0);
        *sequence += 1;
        let envelope = Envelope {
            from,
            sender,
            incarnation,
            to,
            sequence: *sequence,
            is_duplicate: false,
            message,
        };
        if self.is_reliable {
            return vec![(now + rng.within(&profile.delay), envelope)];
        }

        if let Some(late) = self.late_timeout_now
            && late.from == from
            && raft_type(&envelope.message) == Some(MessageType::MsgTimeoutNow)
        {
            self.late_timeout_now = None;
            return vec![(now + late.delay, envelope)];
        }
        if let Some((voter, until)) = self.hold_votes
            && voter == to
            && now < until
            && raft_type(&envelope.message) == Some(MessageType::MsgRequestPreVote)
        {
            return vec![(until, envelope)];
        }
        if let Some((leader, until)) = self.drop_appends
            && leader == from
            && now < until
            && raft_type(&envelope.message) == Some(MessageType::MsgAppend)
        {
            counters.messages_lost += 1;
            return Vec::new();
        }

        let mut arrivals = Vec::new();
        if rng.chance(profile.duplicate_per_mille) {
            let at = now + rng.within(&profile.delay) + rng.within(&(0..20 * MILLIS));
            arrivals.push((at, Envelope { is_duplicate: true, ..envelope.clone() }));
        }
        if rng.chance(profile.late_per_mille) {
            let at = now + rng.within(&(SECONDS / 2..4 * SECONDS));
            arrivals.push((at, Envelope { is_duplicate: true, ..envelope.clone() }));
        }
        if rng.chance(profile.loss_per_mille) {
            counters.messages_lost += 1;
            return arrivals;
        }

        let slow = rng.chance(profile.slow_per_mille);
        let range = if slow { &profile.slow } else { &profile.delay };
        arrivals.push((now + rng.within(range), envelope));
        arrivals
    }

    /// Records an arrival. Returns false if the link was cut while the message was in flight.
    pub fn arrives(&mut self, envelope: &Envelope, now: u64, counters: &mut Counters) -> bool {
        if self.is_cut(envelope.from, envelope.to, now) {
            counters.messages_lost += 1;
            return false;
        }
        counters.messages += 1;
        let latest = self.arrived.entry((envelope.from, envelope.to)).or_insert(0);
        if envelope.is_duplicate {
            counters.messages_duplicated += 1;
            counters.messages_late += u64::from(*latest > envelope.sequence + 50);
        } else if envelope.sequence < *latest {
            counters.messages_reordered += 1;
        }
        *latest = envelope.sequence.max(*latest);
        true
    }
}

fn raft_type(message: &PeerMessage) -> Option<MessageType> {
    match message {
        PeerMessage::Raft { message, .. } => Some(message.get_msg_type()),
        PeerMessage::GroupHeartbeats { .. } | PeerMessage::SleepHeartbeat(_) => {
            Some(MessageType::MsgHeartbeat)
        }
        PeerMessage::GroupHeartbeatResponses { .. } | PeerMessage::SleepResponse(_) => {
            Some(MessageType::MsgHeartbeatResponse)
        }
        PeerMessage::Heartbeat(_)
        | PeerMessage::View(_)
        | PeerMessage::ViewRequest { .. }
        | PeerMessage::ViewChanges { .. }
        | PeerMessage::Report(_)
        | PeerMessage::LogSummaryRequest { .. }
        | PeerMessage::LogSummary { .. }
        | PeerMessage::Digest { .. }
        | PeerMessage::DigestQuery { .. }
        | PeerMessage::DigestGone { .. }
        | PeerMessage::ComparisonRequest { .. }
        | PeerMessage::ReplicaQuery { .. }
        | PeerMessage::ReplicaState { .. }
        | PeerMessage::Destroy { .. }
        | PeerMessage::Destroyed { .. }
        | PeerMessage::InstallationRequest { .. }
        | PeerMessage::Installation { .. }
        | PeerMessage::Orphan { .. }
        | PeerMessage::SnapshotFailed { .. }
        | PeerMessage::ReceivingSnapshot { .. } => None,
    }
}
