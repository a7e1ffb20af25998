//! Coalesced heartbeats: the heartbeats of idle groups, batched into one message per node.
//!
//! A leader coalesces its heartbeats while every follower has all entries and no read waits for a
//! ReadIndex round. The heartbeats then only prevent elections and track the followers' staleness.
//! With thousands of groups they are most of an idle node's work, so `Replica` handles them and
//! their responses without raft-rs. An unexpected heartbeat or response is converted to the
//! equivalent Raft message and stepped into raft-rs.

use std::collections::BTreeMap;

use placement::NodeId;
use raft::eraftpb::{Message, MessageType};

use crate::event::Effect;
use crate::message::{GroupHeartbeat, PeerMessage};
use crate::time::Time;

impl GroupHeartbeat {
    /// Converts a coalesced heartbeat to the equivalent `MsgHeartbeat`.
    pub fn to_request(self, sent: Time) -> Message {
        let log_term = sent.as_nanos();
        let reject_hint = self.echoed.as_nanos();
        let index = self.commit.get();
        self.message(
            MessageType::MsgHeartbeat,
            Message { index, log_term, reject_hint, ..Message::default() },
        )
    }

    /// Converts a coalesced response to the equivalent `MsgHeartbeatResponse`.
    pub fn to_response(self, sent: Time) -> Message {
        let log_term = self.echoed.as_nanos();
        let reject_hint = sent.as_nanos();
        let times = Message { log_term, reject_hint, ..Message::default() };
        self.message(MessageType::MsgHeartbeatResponse, times)
    }

    fn message(self, kind: MessageType, mut message: Message) -> Message {
        message.set_msg_type(kind);
        message.from = self.from.get();
        message.to = self.to.get();
        message.term = self.term.get();
        message.commit = self.commit.get();
        message
    }
}

/// The heartbeats that are sent together at the end of a tick.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    by_node: BTreeMap<NodeId, Vec<GroupHeartbeat>>,
}

impl Heartbeats {
    pub fn add(&mut self, to: NodeId, heartbeat: GroupHeartbeat) {
        self.by_node.entry(to).or_default().push(heartbeat);
    }

    /// Sends one message per node.
    pub fn flush<R>(&mut self, now: Time, effects: &mut Vec<Effect<R>>) {
        for (to, heartbeats) in std::mem::take(&mut self.by_node) {
            let message = PeerMessage::GroupHeartbeats { sent: now, heartbeats };
            effects.push(Effect::Send { to, message });
        }
    }
}
