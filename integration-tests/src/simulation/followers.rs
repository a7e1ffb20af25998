//! Linearizable follower reads. The follower requests a read index from its leader, and reads once it has applied that index.

use kvcore::group::Role;
use kvcore::read_gate::ReadTicket;
use kvcore::{Event, Generation, GroupId, Level, LogIndex, Reply};

use super::clients::{Answer, Attempt};
use super::profile::{MICROS, MILLIS};
use super::report::Violation;
use super::world::{Asker, Happening, Read, World};

/// How long a follower waits to apply the read index.
const BEHIND_MAX: u64 = 10 * MILLIS;
/// The interval at which the follower checks its applied index.
const LOOK_EVERY: u64 = MILLIS;

/// A read that a follower serves.
#[derive(Clone, Debug)]
pub(crate) struct FollowerRead {
    attempt: Attempt,
    follower: usize,
    /// The incarnation of the follower process that accepted the read.
    incarnation: u64,
    leader: usize,
}

/// The state of a follower read.
#[derive(Debug)]
pub(crate) enum Step {
    /// The leader receives the request for a read index.
    Asked,
    /// The leader has read its applied index, and checks its lease again.
    Looked { ticket: ReadTicket, index: LogIndex },
    /// The follower waits until it has applied `index`.
    Told { index: LogIndex, give_up: u64 },
    /// The follower has read the value.
    Read { generation: Generation, read: Read },
}

impl World {
    /// Handles a read on a node that holds no lease. A follower serves half of such reads itself. All others go to the core, which runs a quorum round or returns a leader hint.
    pub(super) fn read_as_follower(&mut self, number: usize, attempt: Attempt) {
        match self.followed(number, attempt) {
            Some(leader) if self.rng.chance(500) => {
                let incarnation = self.nodes[number].incarnation;
                let read = FollowerRead { attempt, follower: number, incarnation, leader };
                if self.setup.faults.follower_unasked {
                    let step = Step::Told { index: LogIndex(0), give_up: self.now };
                    return self.read_goes_on(number, read, step, MICROS..100 * MICROS);
                }
                let way = self.setup.profile.delay.clone();
                if !self.network.is_cut(number, leader, self.now) {
                    self.read_goes_on(leader, read, Step::Asked, way);
                }
            }
            Some(_) | None => self.ask_for_round(number, attempt),
        }
    }

    /// Returns the leader that the node's replica follows, if the feature level allows follower reads.
    fn followed(&self, number: usize, attempt: Attempt) -> Option<usize> {
        let group = GroupId::of_partition(self.keys[self.requests[attempt.request].key].partition);
        let process = self.nodes[number].process.as_ref()?;
        process.core.view().filter(|view| view.level >= Level::WATCHES_AND_TOKENS)?;
        let summary = self.summary(number, group).filter(|it| it.role != Role::Leader)?;
        let leader = summary.leader?;
        self.nodes.iter().position(|node| node.id == leader).filter(|leader| *leader != number)
    }

    fn read_goes_on(
        &mut self,
        node: usize,
        read: FollowerRead,
        step: Step,
        delay: std::ops::Range<u64>,
    ) {
        let delay = self.rng.within(&delay);
        let incarnation = self.nodes[node].incarnation;
        self.after(delay, Happening::FollowerRead { node, incarnation, read, step });
    }

    /// Sends the read index from the leader to the follower.
    fn tell_follower(&mut self, read: FollowerRead, index: LogIndex) {
        let FollowerRead { follower, incarnation, leader, .. } = read;
        let is_there = self.nodes[follower].incarnation == incarnation;
        if is_there && !self.network.is_cut(leader, follower, self.now) {
            let way = self.setup.profile.delay.clone();
            let step = Step::Told { index, give_up: self.now + way.end + BEHIND_MAX };
            self.read_goes_on(follower, read, step, way);
        }
    }

    /// Handles the result of the quorum round with which the leader confirms its leadership.
    pub(super) fn leader_confirmed(&mut self, read: FollowerRead, reply: &Reply) {
        let index = self.applied(read.leader, read.attempt);
        match (reply, index) {
            (Reply::Readable, Some(index)) => self.tell_follower(read, index),
            _ => self.answer(read.attempt, Answer::NotApplied(None)),
        }
    }

    fn applied(&self, number: usize, attempt: Attempt) -> Option<LogIndex> {
        let group = GroupId::of_partition(self.keys[self.requests[attempt.request].key].partition);
        let process = self.nodes[number].process.as_ref()?;
        process.gates.get(&group).map(|gate| gate.applied())
    }

    /// Executes the next step of a follower read on node `number`.
    pub(super) fn follower_read(
        &mut self,
        number: usize,
        read: FollowerRead,
        step: Step,
    ) -> Result<(), Violation> {
        let attempt = read.attempt;
        let partition = self.keys[self.requests[attempt.request].key].partition;
        let group = GroupId::of_partition(partition);
        let local = self.nodes[number].clock.local(self.now);
        let process = self.nodes[number].process.as_ref();
        let Some(gate) = process.and_then(|process| process.gates.get(&group)).cloned() else {
            self.answer(attempt, Answer::NotApplied(None));
            return Ok(());
        };
        match step {
            Step::Asked => match gate.arrive(local, super::reads::RENEW_WITHIN) {
                Some(ticket) => {
                    if ticket.renew {
                        self.tell(number, Event::RenewLease { partition });
                    }
                    let step = Step::Looked { ticket, index: gate.applied() };
                    self.read_goes_on(number, read, step, MICROS..500 * MICROS);
                }
                None => {
                    let by = Asker::Follower(read);
                    self.ask(number, group, by, |reply| Event::Read { partition, reply });
                }
            },
            Step::Looked { ticket, index } if gate.still_held(&ticket, local) => {
                self.tell_follower(read, index);
            }
            Step::Looked { .. } => self.answer(attempt, Answer::NotApplied(None)),
            Step::Told { index, .. } if gate.applied() >= index => {
                let generation = gate.generation();
                let found = self.look_up(number, attempt)?;
                let step = Step::Read { generation, read: found };
                self.read_goes_on(number, read, step, MICROS..500 * MICROS);
            }
            Step::Told { give_up, .. } if self.now >= give_up => {
                self.ask_for_round(number, attempt);
            }
            Step::Told { .. } => {
                gate.note_reader();
                self.read_goes_on(number, read, step, LOOK_EVERY..LOOK_EVERY + 1);
            }
            Step::Read { generation, read: found } => {
                // Only the leader's clock decides whether a value has expired.
                let can_expire = found.as_ref().is_some_and(|found| found.ends_ms != u64::MAX);
                let is_same = gate.generation() == generation
                    && self.followed(number, attempt) == Some(read.leader);
                if can_expire || !is_same {
                    self.ask_for_round(number, attempt);
                } else {
                    self.counters.follower_reads += 1;
                    self.answer(attempt, Answer::Saw(found));
                }
            }
        }
        Ok(())
    }
}
