//! Heartbeats of groups at rest, batched into one message for each node.
//!
//! A group is at rest while no follower lacks an entry and no read waits for a round. Its heartbeats then only prevent
//! elections and track the followers' staleness. With thousands of groups they are most of an idle node's work, so
//! `replica/tick.rs` handles them and their responses without raft-rs. An unexpected heartbeat or response is passed to
//! raft-rs as the message that it stands for.

use std::collections::BTreeMap;

use placement::NodeId;
use raft::eraftpb::{Message, MessageType};

use crate::event::Effect;
use crate::message::{GroupHeartbeat, PeerMessage};
use crate::time::Time;

impl GroupHeartbeat {
    /// The message of raft-rs that a heartbeat stands for.
    pub fn request(self, sent: Time) -> Message {
        let (log_term, reject_hint) = (sent.as_nanos(), self.returned.as_nanos());
        let index = self.commit.get();
        self.message(
            MessageType::MsgHeartbeat,
            Message { index, log_term, reject_hint, ..Message::default() },
        )
    }

    /// The message of raft-rs that an answer stands for.
    pub fn answer(self, sent: Time) -> Message {
        let (log_term, reject_hint) = (self.returned.as_nanos(), sent.as_nanos());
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

/// Heartbeats that leave together at the end of a tick.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats {
    by_node: BTreeMap<NodeId, Vec<GroupHeartbeat>>,
}

impl Heartbeats {
    pub fn add(&mut self, to: NodeId, heartbeat: GroupHeartbeat) {
        self.by_node.entry(to).or_default().push(heartbeat);
    }

    /// Sends them.
    pub fn release<R>(&mut self, now: Time, effects: &mut Vec<Effect<R>>) {
        for (to, heartbeats) in std::mem::take(&mut self.by_node) {
            let message = PeerMessage::GroupHeartbeats { sent: now, heartbeats };
            effects.push(Effect::Send { to, message });
        }
    }
}
