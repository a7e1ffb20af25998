//! The two ends of the mail between the control and the shards on other threads.
//!
//! Such a shard learns of a change a little later than the control, as another node would. One decision cannot bear
//! that: whether a view with a new recovery would lose data. So a shard pauses once it has reported its remnants, until
//! the control has decided.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::{NodeId, PartitionId};

use crate::clocks::ClusterClock;
use crate::cluster::Remnant;
use crate::event::{Effect, Event};
use crate::group::Turn;
use crate::identity::Incarnation;
use crate::mail::{Change, Letter, Mail, News};
use crate::shards::Shards;
use crate::time::Time;

/// The control's end.
#[derive(Debug)]
pub(super) struct Hub {
    shards: Shards,
    changes: Vec<Change>,
    /// Whether news leave with this turn.
    pub is_due: bool,
    inquiries: u64,
    /// While an inquiry is open: how many shards have yet to answer, and what the others have said.
    inquiry: Option<(usize, Vec<(PartitionId, Remnant)>)>,
}

impl Hub {
    pub fn new(shards: Shards) -> Self {
        Self { shards, changes: Vec::new(), is_due: false, inquiries: 0, inquiry: None }
    }

    /// Passes a change on.
    pub fn forward(&mut self, change: &Change) {
        // Each shard hears of an admission directly, before that peer's messages.
        if self.shards != Shards::ONE && !matches!(change, Change::PeerReplaced { .. }) {
            self.changes.push(change.clone());
            self.is_due |= !matches!(change, Change::Heartbeat(..));
        }
    }

    /// Asks the shards for their remnants, unless that is under way.
    pub fn inquire(&mut self) {
        if self.inquiry.is_none() {
            self.inquiry = Some((self.shards.get() - 1, Vec::new()));
            self.inquiries += 1;
            self.is_due = true;
        }
    }

    /// Takes a shard's remnants.
    pub fn answered(&mut self, remnants: Vec<(PartitionId, Remnant)>) {
        if let Some((missing, all)) = &mut self.inquiry {
            *missing -= 1;
            all.extend(remnants);
        }
    }

    /// Ends the inquiry if all shards have answered, and returns their remnants.
    pub fn conclude(&mut self) -> Option<Vec<(PartitionId, Remnant)>> {
        let (_, remnants) = self.inquiry.take_if(|(missing, _)| *missing == 0)?;
        self.is_due = true;
        Some(remnants)
    }

    /// Sends the news, if they are due.
    pub fn send<R>(&mut self, election_timeout: Duration, turn: &mut Turn<'_, R>) {
        if !std::mem::take(&mut self.is_due) || self.shards == Shards::ONE {
            return;
        }
        let news = Arc::new(News {
            sent: turn.now,
            changes: std::mem::take(&mut self.changes),
            clocks: turn.clocks.clone(),
            flow: turn.flow.clone(),
            election_timeout,
            inquiry: self.inquiry.as_ref().map(|_| self.inquiries),
        });
        for shard in self.shards.all().skip(1) {
            turn.effects.push(Effect::Mail { shard, mail: Mail(Letter::News(Arc::clone(&news))) });
        }
    }
}

/// A shard's end.
#[derive(Debug)]
pub(super) struct Spoke {
    pub clock: Arc<ClusterClock>,
    pub is_fenced: bool,
    admitted: BTreeMap<NodeId, Incarnation>,
    /// The election timeout of news that came in this turn, and when they were sent.
    pub timeout: Option<(Duration, Time)>,
    /// The open inquiry, and the last one that was answered.
    inquiry: Option<u64>,
    answered: u64,
}

impl Spoke {
    pub fn new(clock: Arc<ClusterClock>, admitted: BTreeMap<NodeId, Incarnation>) -> Self {
        Self { clock, is_fenced: false, admitted, timeout: None, inquiry: None, answered: 0 }
    }

    /// Takes what the news say beside their changes.
    pub fn read<R>(&mut self, news: &News, turn: &mut Turn<'_, R>) {
        turn.clocks.clone_from(&news.clocks);
        turn.flow.clone_from(&news.flow);
        self.timeout = Some((news.election_timeout, news.sent));
        self.inquiry = news.inquiry;
    }

    /// The shell has admitted a process of another node.
    pub fn peer_admitted(&mut self, node: NodeId, incarnation: Incarnation) -> Option<Change> {
        Change::of_admission(&mut self.admitted, node, incarnation)
    }

    /// Whether the control waits for remnants. If so, the shard is paused from now on.
    pub fn take_inquiry(&mut self) -> bool {
        self.inquiry.is_some_and(|open| std::mem::replace(&mut self.answered, open) != open)
    }

    pub fn is_paused(&self) -> bool {
        self.inquiry == Some(self.answered)
    }

    /// Whether an event ends the pause.
    pub fn is_resumed_by<R>(&self, event: &Event<R>) -> bool {
        match event {
            Event::Mail { mail: Mail(Letter::News(news)), .. } => news.inquiry != self.inquiry,
            _ => matches!(event, Event::Fence),
        }
    }
}
