//! The way into the core: one bounded queue for each shard.
//!
//! Clients' requests are refused while the queue is half full, so that the other half is left to
//! what keeps groups alive: messages of peers, completed syncs, fetched entries.

mod budget;
pub mod groups;
mod inbox;
mod peer_input;
mod reply;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kvcore::cluster::ClusterCommand;
use kvcore::group::{CopyState, GroupSummary};
use kvcore::message::PeerMessage;
use kvcore::partition::Command;
use kvcore::report::Vitals;
use kvcore::shard_message::ShardMessage;
use kvcore::{Event, GroupId, Incarnation, Rejection, ReplicaId, Reply, ShardId, Shards};
use metrics::{Counter, counter};
use placement::{NodeId, PartitionId};
use tokio::sync::oneshot;

use crate::identity::admission::CoreInbox;
use crate::pacer::Pacer;
use crate::runtime::memory::{Memory, Permit, Purpose};

pub use budget::{Budget, Reservation};
pub use inbox::Inbox;
use peer_input::PeerInput;
pub use reply::{Answered, ReplyTo};

/// Inputs that may wait for a shard.
const INPUTS_MAX: usize = 16 << 10;
/// Inputs that may wait for a shard before a client's request is refused.
const INPUTS_BEFORE_CLIENTS_MAX: usize = INPUTS_MAX / 2;
/// Pause between attempts to hand over an event that must not be lost.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// What a shard's thread takes from its queue.
#[derive(Debug)]
pub enum Input {
    /// Something that happened.
    Event(Event<ReplyTo>),
    /// Messages of a peer, with the memory of their entries.
    Entries(Event<ReplyTo>, Permit),
    /// Somebody wants to know how the replicas are.
    Summaries(oneshot::Sender<Vec<GroupSummary>>),
    /// Somebody wants to know what the shard is doing.
    Activity(oneshot::Sender<Activity>),
    /// Somebody wants to know how the copies are to replicas of groups that are led here.
    Copies(oneshot::Sender<Vec<(GroupId, ReplicaId, CopyState)>>),
    /// Somebody wants to know what the core has measured.
    Vitals(oneshot::Sender<Vitals>),
    /// The thread is to end.
    Stop,
}

/// What the core is doing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Activity {
    /// Turns that have driven a group.
    pub busy_turns: u64,
    /// Replicas that are awake.
    pub awake: usize,
    /// Bytes of log that are kept on disk for replicas that are behind.
    pub retained_log_bytes: u64,
}

/// Hands events to the core. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CoreHandle {
    shards: Shards,
    inboxes: Arc<[Inbox]>,
    budget: Budget,
    memory: Memory,
    peer_input: PeerInput,
    refused: Counter,
    dropped: Counter,
}

impl CoreHandle {
    /// A handle for a node with so many shards.
    #[must_use]
    pub fn new(shards: Shards, memory: Memory) -> Self {
        Self {
            shards,
            inboxes: shards.all().map(|_| Inbox::default()).collect(),
            budget: Budget::new(memory.pool(Purpose::Writes).clone()),
            peer_input: PeerInput::new(memory.pool(Purpose::PeerInput).clone()),
            memory,
            refused: counter!("ringkv_core_requests_refused_total"),
            dropped: counter!("ringkv_core_messages_dropped_total"),
        }
    }

    /// How many shards the node has.
    #[must_use]
    pub fn shards(&self) -> Shards {
        self.shards
    }

    /// The node's memory budget.
    #[must_use]
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// The queue from which a shard's thread takes.
    #[must_use]
    pub fn inbox(&self, shard: ShardId) -> &Inbox {
        &self.inboxes[usize::from(shard)]
    }

    /// Offers an event to the shards that it concerns, and passes on what they have no room for.
    fn offer(
        &self,
        event: Event<ReplyTo>,
        inputs_max: usize,
        mut rejected: impl FnMut(ShardId, Event<ReplyTo>),
    ) {
        self.shards.route(event, |shard, event| {
            if let Some(Input::Event(event)) =
                self.inbox(shard).offer(Input::Event(event), inputs_max)
            {
                rejected(shard, event);
            }
        });
    }

    /// The memory that commands may hold.
    #[must_use]
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// The pacer, which learns how long the core takes for clients' writes.
    #[must_use]
    pub fn pacer(&self) -> &Pacer {
        self.budget.pacer()
    }

    /// Hands over a client's command. If there is no room, `reply` says so at once.
    pub fn write(&self, partition: PartitionId, command: Command, reply: ReplyTo) {
        self.request(Event::Write { partition, command, reply });
    }

    /// Hands over a linearizable read. If there is no room, `reply` says so at once.
    pub fn read(&self, partition: PartitionId, reply: ReplyTo) {
        self.request(Event::Read { partition, reply });
    }

    /// Hands over a command for group 0. If there is no room, `reply` says so at once.
    pub fn cluster(&self, command: ClusterCommand, reply: ReplyTo) {
        self.request(Event::Cluster { command, reply });
    }

    /// Hands over any request with a reply. If there is no room, the reply says so at once.
    pub fn request(&self, event: Event<ReplyTo>) {
        self.offer(event, INPUTS_BEFORE_CLIENTS_MAX, |_, event| {
            self.refused.increment(1);
            if let Some(reply) = into_reply(event) {
                // The epoch matters to answers that name a leader only.
                reply.answer(Reply::Refused(Rejection::Overloaded), None);
            }
        });
    }

    /// Hands over messages of another node's core; they are dropped if there is no room.
    pub fn messages(&self, from: NodeId, messages: Vec<PeerMessage>) {
        self.shards.route(Event::Peer { from, messages }, |shard, mut event| {
            let Event::Peer { from: _, messages } = &mut event else { return };
            let count = messages.len() as u64;
            let input = match self.peer_input.admit(messages) {
                Some(permit) => Input::Entries(event, permit),
                None => Input::Event(event),
            };
            if self.inbox(shard).offer(input, INPUTS_MAX).is_some() {
                self.dropped.increment(count);
            }
        });
    }

    /// Hands over an event that may be lost.
    pub fn hint(&self, event: Event<ReplyTo>) {
        // Without room the core has other things to do.
        self.offer(event, INPUTS_MAX, |_, _| {});
    }

    /// Hands over an event that must not be lost, waiting for room. For threads of their own only.
    pub fn tell(&self, event: Event<ReplyTo>) {
        self.shards
            .route(event, |shard, event| self.inbox(shard).put(Input::Event(event), INPUTS_MAX));
    }

    /// As [`CoreHandle::tell`], for tasks.
    pub async fn deliver(&self, event: Event<ReplyTo>) {
        let mut waiting = Vec::new();
        self.offer(event, INPUTS_MAX, |shard, event| waiting.push((shard, event)));
        for (shard, event) in waiting {
            let (inbox, mut input) = (self.inbox(shard), Input::Event(event));
            while !inbox.is_closed()
                && let Some(back) = inbox.offer(input, INPUTS_MAX)
            {
                input = back;
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Hands over mail from another shard, even to a full queue: shards never wait for each other, and send a few
    /// pieces with each tick.
    pub(crate) fn post(&self, shard: ShardId, message: ShardMessage) {
        self.inbox(shard).put(Input::Event(Event::ShardMessage { shard, message }), usize::MAX);
    }

    /// The replicas at a glance; empty if the core has stopped or is overloaded.
    pub async fn summaries(&self) -> Vec<GroupSummary> {
        let mut all: Vec<_> = self.ask(Input::Summaries).await.into_iter().flatten().collect();
        all.sort_by_key(|summary| summary.group);
        all
    }

    /// What all shards are doing.
    pub async fn activity(&self) -> Activity {
        let all = self.ask(Input::Activity).await.into_iter();
        all.fold(Activity::default(), |sum, it| Activity {
            busy_turns: sum.busy_turns + it.busy_turns,
            awake: sum.awake + it.awake,
            retained_log_bytes: sum.retained_log_bytes + it.retained_log_bytes,
        })
    }

    /// The copies to replicas of groups that are led here; empty if the core has stopped.
    pub async fn copies(&self) -> Vec<(GroupId, ReplicaId, CopyState)> {
        let mut all: Vec<_> = self.ask(Input::Copies).await.into_iter().flatten().collect();
        all.sort_by_key(|(group, ..)| *group);
        all
    }

    /// What the core has measured; nothing if it has stopped.
    pub async fn vitals(&self) -> Vitals {
        Vitals::of_shards(self.ask(Input::Vitals).await)
    }

    /// The answers of all shards; none unless all answer.
    async fn ask<T>(&self, input: fn(oneshot::Sender<T>) -> Input) -> Vec<T> {
        let ask = |inbox: &Inbox| {
            let (sender, receiver) = oneshot::channel();
            // With a full queue, the sender is dropped.
            drop(inbox.offer(input(sender), INPUTS_MAX));
            receiver
        };
        let answers = join_all(self.inboxes.iter().map(ask)).await;
        answers.into_iter().collect::<Result<_, _>>().unwrap_or_default()
    }

    /// Ends the core's threads when they come to this.
    pub(crate) fn stop(&self) {
        self.inboxes.iter().for_each(|inbox| inbox.put(Input::Stop, usize::MAX));
    }
}

impl CoreInbox for CoreHandle {
    fn peer_admitted(&self, node: NodeId, incarnation: Incarnation) {
        self.tell(Event::PeerAdmitted { node, incarnation });
    }

    fn fence(&self) {
        // The process is about to exit in any case.
        self.hint(Event::Fence);
    }
}

/// Ends the core's threads with whoever owns this, also where nobody waits for it.
#[derive(Debug)]
pub(crate) struct EndOnDrop(pub CoreHandle);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.stop();
    }
}

fn into_reply(event: Event<ReplyTo>) -> Option<ReplyTo> {
    match event {
        Event::Write { reply, .. }
        | Event::Read { reply, .. }
        | Event::ConfirmSleeping { reply, .. }
        | Event::Cluster { reply, .. }
        | Event::RecoverGroup0 { reply, .. }
        | Event::TransferLeadership { reply, .. } => Some(reply),
        Event::Peer { .. }
        | Event::RenewLease { .. }
        | Event::Synced { .. }
        | Event::EntriesFetched { .. }
        | Event::Prefetched { .. }
        | Event::StorePressure(_)
        | Event::SnapshotBuilt { .. }
        | Event::SnapshotProgress { .. }
        | Event::SnapshotTaken { .. }
        | Event::SnapshotReceived { .. }
        | Event::RetryCopies
        | Event::DigestComputed { .. }
        | Event::ExpiredFound { .. }
        | Event::AdoptView(_)
        | Event::PeerAdmitted { .. }
        | Event::Fence
        | Event::HandOver
        | Event::Misrouted { .. }
        | Event::DiskRoom(_)
        | Event::DiskHeadroom(_)
        | Event::DataUnreadable { .. }
        | Event::ReplaceData { .. }
        | Event::WallClock { .. }
        | Event::ShardMessage { .. }
        | Event::Hold(_) => None,
    }
}
