//! Carries the [protocol](crate::shard_message) between the control and the shards on other
//! threads.
//!
//! Such a shard learns of a change slightly later than the control, as another node would. Only one
//! decision cannot tolerate that: whether a view with a new recovery would lose data. So a shard
//! pauses after listing its replicas, until the control has decided.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;

use crate::event::{Effect, Event};
use crate::group::Turn;
use crate::identity::Incarnation;
use crate::shard_message::{
    Change, ControlMessage, ControlUpdate, Payload, ShardMessage, ShardReport,
};
use crate::shards::Shards;
use crate::time::Time;

/// The control's outbox for the shards on other threads.
#[derive(Debug)]
pub(super) struct RemoteShards {
    shards: Shards,
    messages: Vec<ControlMessage>,
    /// Whether an update is sent at the end of this turn.
    pub is_due: bool,
}

impl RemoteShards {
    pub fn new(shards: Shards) -> Self {
        Self { shards, messages: Vec::new(), is_due: false }
    }

    /// Adds a message to the next update.
    pub fn push(&mut self, message: &ControlMessage) {
        // Each shard receives admissions directly, ahead of that peer's messages.
        if self.shards == Shards::ONE
            || matches!(message, ControlMessage::Changed(Change::PeerReplaced { .. }))
        {
            return;
        }
        self.messages.push(message.clone());
        self.is_due |= !matches!(message, ControlMessage::Changed(Change::Heartbeat(..)));
    }

    /// Sends the update, if it is due.
    pub fn flush<R>(&mut self, election_timeout: Duration, turn: &mut Turn<'_, R>) {
        if !std::mem::take(&mut self.is_due) || self.shards == Shards::ONE {
            return;
        }
        let update = Arc::new(ControlUpdate {
            sent: turn.now,
            messages: std::mem::take(&mut self.messages),
            clocks: turn.clocks.clone(),
            flow: turn.flow.clone(),
            election_timeout,
        });
        for shard in self.shards.all().skip(1) {
            let message = ShardMessage(Payload::ToShard(Arc::clone(&update)));
            turn.effects.push(Effect::ShardMessage { shard, message });
        }
    }
}

/// A shard's copy of the state of a control on another thread.
#[derive(Debug)]
pub(super) struct RemoteControl {
    pub is_fenced: bool,
    admitted: BTreeMap<NodeId, Incarnation>,
    /// The election timeout of an update that arrived in this turn, and the time when it was sent.
    pub timeout: Option<(Duration, Time)>,
}

impl RemoteControl {
    pub fn new(admitted: BTreeMap<NodeId, Incarnation>) -> Self {
        Self { is_fenced: false, admitted, timeout: None }
    }

    /// Copies the control's state from an update.
    pub fn copy_state<R>(&mut self, update: &ControlUpdate, turn: &mut Turn<'_, R>) {
        turn.clocks.clone_from(&update.clocks);
        turn.flow.clone_from(&update.flow);
        self.timeout = Some((update.election_timeout, update.sent));
    }

    /// Records that the driver has admitted a process of another node.
    pub fn peer_admitted(&mut self, node: NodeId, incarnation: Incarnation) -> Option<Change> {
        Change::of_admission(&mut self.admitted, node, incarnation)
    }
}

/// The effect that sends a report to a control on another thread.
pub(super) fn to_control<R>(report: ShardReport) -> Effect<R> {
    Effect::ShardMessage { shard: 0, message: ShardMessage(Payload::ToControl(report)) }
}

/// Whether an event ends a shard's pause.
pub(super) fn ends_pause<R>(event: &Event<R>) -> bool {
    match event {
        Event::ShardMessage { message: ShardMessage(Payload::ToShard(update)), .. } => {
            update.messages.iter().any(|message| matches!(message, ControlMessage::Resume))
        }
        _ => matches!(event, Event::Fence),
    }
}
