//! Batches appends to learners, and sends them at most a few times a second.
//!
//! A learner counts toward no quorum, so no write waits for its acknowledgement. The learner
//! handles all entries of a frame with one write batch, one sync and one acknowledgement. It
//! therefore costs both nodes a fraction of what a voter costs.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::NodeId;
use raft::eraftpb::Message;

use crate::event::Effect;
use crate::ids::{GroupId, LogIndex, Term};
use crate::message::PeerMessage;
use crate::time::Time;

/// The limit on entry bytes held for one node. Reaching it sends all of the node's appends
/// immediately.
const BYTES_MAX: usize = 1 << 20;
/// The limit on entries held for one learner. Reaching it sends them immediately, so that a healthy
/// learner is never far behind.
const ENTRIES_MAX: usize = 64;
/// How long an append is held while no move waits for the learner.
pub(crate) const DEFERRED_APPEND_DELAY: Duration = Duration::from_secs(1);

/// The appends that are held for each node.
#[derive(Debug, Default)]
pub(crate) struct LearnerBatches {
    held: BTreeMap<NodeId, NodeBatch>,
}

#[derive(Debug, Default)]
struct NodeBatch {
    bytes: usize,
    appends: BTreeMap<GroupId, HeldAppend>,
}

#[derive(Debug)]
struct HeldAppend {
    append: Message,
    due: Time,
}

impl LearnerBatches {
    /// Holds an append until the first tick at or after `due`, or until a size limit is reached.
    pub fn hold<R>(
        &mut self,
        to: NodeId,
        group: GroupId,
        append: Message,
        due: Time,
        effects: &mut Vec<Effect<R>>,
    ) {
        let held = self.held.entry(to).or_default();
        held.bytes += bytes_of(&append);
        let (first, next, due) = match held.appends.remove(&group) {
            None => (None, append, due),
            Some(earlier) => {
                let due = due.min(earlier.due);
                let (first, next) = merge(earlier.append, append);
                (first, next, due)
            }
        };
        if let Some(first) = first {
            held.bytes -= bytes_of(&first);
            effects.push(send_effect(to, group, first));
        }

        let entries = next.entries.len();
        held.appends.insert(group, HeldAppend { append: next, due });

        if held.bytes >= BYTES_MAX {
            self.release(to, effects);
        } else if entries >= ENTRIES_MAX {
            self.release_group(to, group, effects);
        }
    }

    /// Returns whether an append is held for a node's replica of a group.
    pub fn holds(&self, to: NodeId, group: GroupId) -> bool {
        self.held.get(&to).is_some_and(|held| held.appends.contains_key(&group))
    }

    /// Sends the append that is held for a node's replica of a group.
    pub fn release_group<R>(&mut self, to: NodeId, group: GroupId, effects: &mut Vec<Effect<R>>) {
        let Some(held) = self.held.get_mut(&to) else { return };
        let Some(HeldAppend { append, due: _ }) = held.appends.remove(&group) else { return };
        held.bytes -= bytes_of(&append);
        effects.push(send_effect(to, group, append));
    }

    /// Updates the commit index of the held appends, so that learners apply the entries in the turn
    /// that appends them. `committed` returns a group's commit index if its local replica leads the
    /// given term.
    pub fn note_commits(&mut self, committed: impl Fn(GroupId, Term) -> Option<LogIndex>) {
        for held in self.held.values_mut() {
            for (group, HeldAppend { append, due: _ }) in &mut held.appends {
                if let Some(index) = committed(*group, Term(append.term)) {
                    append.commit = append.commit.max(index.get());
                }
            }
        }
    }

    /// Sends the appends that are due.
    pub fn release_due<R>(&mut self, now: Time, effects: &mut Vec<Effect<R>>) {
        for (to, held) in &mut self.held {
            let due = held.appends.extract_if(.., |_, waiting| waiting.due <= now);
            for (group, HeldAppend { append, due: _ }) in due {
                held.bytes -= bytes_of(&append);
                effects.push(send_effect(*to, group, append));
            }
        }
        self.held.retain(|_, held| !held.appends.is_empty());
    }

    /// Drops all held appends. The learners notice the gap, and the leaders resend the entries.
    pub fn clear(&mut self) {
        self.held.clear();
    }

    fn release<R>(&mut self, to: NodeId, effects: &mut Vec<Effect<R>>) {
        let Some(held) = self.held.remove(&to) else { return };
        let appends = held.appends.into_iter();
        effects.extend(appends.map(|(group, waiting)| send_effect(to, group, waiting.append)));
    }
}

fn send_effect<R>(to: NodeId, group: GroupId, message: Message) -> Effect<R> {
    Effect::Send { to, message: PeerMessage::Raft { group, message } }
}

fn bytes_of(append: &Message) -> usize {
    append.entries.iter().map(|entry| entry.data.len()).sum()
}

/// Merges two appends if `later` starts where `earlier` ends, like raft-rs's own batching.
/// Otherwise returns both, and `earlier` must be sent first.
fn merge(mut earlier: Message, mut later: Message) -> (Option<Message>, Message) {
    let end = earlier.index + earlier.entries.len() as u64;
    let is_contiguous = earlier.term == later.term
        && earlier.to == later.to
        && later.index == end
        && earlier.entries.last().is_some_and(|last| last.term == later.log_term);
    if !is_contiguous {
        return (Some(earlier), later);
    }
    earlier.entries.extend(later.take_entries());
    earlier.commit = earlier.commit.max(later.commit);
    (None, earlier)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, MessageType};

    use super::*;

    const NODE: NodeId = NodeId::from_u128(7);
    const GROUP: GroupId = GroupId::CLUSTER;
    const DUE: Time = Time::from_nanos(1_000);

    fn append(previous: u64, count: u64, term: u64) -> Message {
        let mut message =
            Message { to: 3, term, index: previous, log_term: 1, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.commit = previous;
        let entries = (previous + 1..=previous + count).map(|index| Entry {
            index,
            term: 1,
            data: vec![0; 100].into(),
            ..Entry::default()
        });
        message.set_entries(entries.collect::<Vec<_>>().into());
        message
    }

    /// Returns the previous index and the entry count of each sent message.
    fn ranges(effects: &[Effect<()>]) -> Vec<(u64, usize)> {
        let range = |effect: &Effect<()>| match effect {
            Effect::Send { message: PeerMessage::Raft { message, .. }, to: NODE } => {
                (message.index, message.entries.len())
            }
            other => panic!("{other:?}"),
        };
        effects.iter().map(range).collect()
    }

    #[test]
    fn contiguous_appends_are_merged_and_sent_in_order() {
        let mut batches = LearnerBatches::default();
        let mut effects = Vec::new();
        batches.hold(NODE, GROUP, append(10, 2, 5), DUE, &mut effects);
        batches.hold(NODE, GROUP, append(12, 1, 5), DUE, &mut effects);
        assert!(effects.is_empty());
        // After a rejection, the leader resends from an earlier index.
        batches.hold(NODE, GROUP, append(9, 1, 5), DUE, &mut effects);
        assert_eq!(ranges(&effects), [(10, 3)]);
        batches.release_due(DUE, &mut effects);
        assert_eq!(ranges(&effects), [(10, 3), (9, 1)]);
        batches.release_due(DUE, &mut effects);
        assert_eq!(effects.len(), 2);
    }

    #[test]
    fn a_held_append_carries_the_commit_index_of_its_own_term() {
        let mut batches = LearnerBatches::default();
        let mut effects = Vec::<Effect<()>>::new();
        batches.hold(NODE, GROUP, append(10, 2, 5), DUE, &mut effects);
        batches.note_commits(|_, term| (term == Term(6)).then_some(LogIndex(13)));
        batches.note_commits(|_, term| (term == Term(5)).then_some(LogIndex(12)));
        batches.note_commits(|_, _| Some(LogIndex(11)));
        batches.release_due(DUE, &mut effects);
        let [Effect::Send { message: PeerMessage::Raft { message, .. }, .. }] = &effects[..] else {
            panic!("{effects:?}")
        };
        assert_eq!(message.commit, 12);
    }

    #[test]
    fn appends_of_two_terms_are_not_merged() {
        let mut batches = LearnerBatches::default();
        let mut effects = Vec::new();
        batches.hold(NODE, GROUP, append(10, 2, 5), DUE, &mut effects);
        batches.hold(NODE, GROUP, append(12, 1, 6), DUE, &mut effects);
        batches.release_due(DUE, &mut effects);
        assert_eq!(ranges(&effects), [(10, 2), (12, 1)]);
    }

    #[test]
    fn a_merged_append_is_sent_when_its_first_part_is_due() {
        let mut batches = LearnerBatches::default();
        let mut effects = Vec::new();
        let later = DUE + DEFERRED_APPEND_DELAY;
        let other_group = GroupId::of_partition(placement::PartitionId::new(1));
        batches.hold(NODE, GROUP, append(10, 2, 5), DUE, &mut effects);
        batches.hold(NODE, GROUP, append(12, 1, 5), later, &mut effects);
        batches.hold(NODE, other_group, append(7, 1, 5), later, &mut effects);
        batches.release_due(DUE, &mut effects);
        assert_eq!(ranges(&effects), [(10, 3)]);
        batches.release_due(later, &mut effects);
        assert_eq!(ranges(&effects), [(10, 3), (7, 1)]);
    }

    #[test]
    fn reaching_the_entry_or_byte_limit_sends_immediately() {
        let mut batches = LearnerBatches::default();
        let mut effects = Vec::new();
        let most = ENTRIES_MAX as u64;
        batches.hold(NODE, GROUP, append(0, most - 1, 5), DUE, &mut effects);
        assert!(effects.is_empty());
        batches.hold(NODE, GROUP, append(most - 1, 1, 5), DUE, &mut effects);
        assert_eq!(ranges(&effects), [(0, ENTRIES_MAX)]);

        effects.clear();
        let groups = (0..).map(placement::PartitionId::new).map(GroupId::of_partition);
        for group in groups.take(BYTES_MAX / 100 / 50 + 1) {
            batches.hold(NODE, group, append(0, 50, 5), DUE, &mut effects);
        }
        assert!(!effects.is_empty());
    }
}
