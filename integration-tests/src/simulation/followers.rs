//! Linearizable follower reads. The follower requests a read index from its leader, and reads once
//! it has applied that index.

use kvcore::group::Role;
use kvcore::read_gate::ReadTicket;
use kvcore::{Event, Generation, GroupId, Level, LogIndex, Reply};

use super::clients::{Attempt, Response};
use super::profile::{MICROS, MILLIS};
use super::report::Violation;
use super::world::{Read, Requester, SimEvent, World};

/// How long a follower waits to apply the read index.
const CATCH_UP_TIMEOUT: u64 = 10 * MILLIS;
/// The interval at which the follower checks its applied index.
const POLL_INTERVAL: u64 = MILLIS;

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
    IndexRequested,
    /// The leader has read its applied index, and checks its lease again.
    IndexRead { ticket: ReadTicket, index: LogIndex },
    /// The follower waits until it has applied `index`.
    IndexReceived { index: LogIndex, deadline: u64 },
    /// The follower has read the value.
    ValueRead { generation: Generation, read: Read },
}

impl World {
    /// Handles a read on a node that holds no lease. A follower serves half of such reads itself.
    /// All others go to the core, which runs a quorum round or returns a leader hint.
    pub(super) fn read_as_follower(&mut self, number: usize, attempt: Attempt) {
        match self.followed_leader(number, attempt) {
            Some(leader) if self.rng.chance(500) => {
                let incarnation = self.nodes[number].incarnation;
                let read = FollowerRead { attempt, follower: number, incarnation, leader };
                if self.setup.faults.follower_unasked {
                    let step = Step::IndexReceived { index: LogIndex(0), deadline: self.now };
                    return self.schedule_read_step(number, read, step, MICROS..100 * MICROS);
                }
                let latency = self.setup.profile.delay.clone();
                if !self.network.is_cut(number, leader, self.now) {
                    self.schedule_read_step(leader, read, Step::IndexRequested, latency);
                }
            }
            Some(_) | None => self.request_quorum_read(number, attempt),
        }
    }

    /// Returns the leader that the node's replica follows, if the feature level allows follower
    /// reads.
    fn followed_leader(&self, number: usize, attempt: Attempt) -> Option<usize> {
        let group = GroupId::of_partition(self.keys[self.requests[attempt.request].key].partition);
        let process = self.nodes[number].process.as_ref()?;
        process.core.view().filter(|view| view.level >= Level::FOLLOWER_READS)?;
        let summary = self.summary(number, group).filter(|it| it.role != Role::Leader)?;
        let leader = summary.leader?;
        self.nodes.iter().position(|node| node.id == leader).filter(|leader| *leader != number)
    }

    fn schedule_read_step(
        &mut self,
        node: usize,
        read: FollowerRead,
        step: Step,
        delay: std::ops::Range<u64>,
    ) {
        let delay = self.rng.within(&delay);
        let incarnation = self.nodes[node].incarnation;
        self.after(delay, SimEvent::FollowerRead { node, incarnation, read, step });
    }

    /// Sends the read index from the leader to the follower.
    fn send_read_index(&mut self, read: FollowerRead, index: LogIndex) {
        let FollowerRead { follower, incarnation, leader, .. } = read;
        let is_same_process = self.nodes[follower].incarnation == incarnation;
        if is_same_process && !self.network.is_cut(leader, follower, self.now) {
            let latency = self.setup.profile.delay.clone();
            let step =
                Step::IndexReceived { index, deadline: self.now + latency.end + CATCH_UP_TIMEOUT };
            self.schedule_read_step(follower, read, step, latency);
        }
    }

    /// Handles the result of the quorum round with which the leader confirms its leadership.
    pub(super) fn leader_confirmed(&mut self, read: FollowerRead, reply: &Reply) {
        let index = self.read_index(read.leader, read.attempt);
        match (reply, index) {
            (Reply::Readable, Some(index)) => self.send_read_index(read, index),
            _ => self.respond(read.attempt, Response::NotApplied(None)),
        }
    }

    fn read_index(&self, number: usize, attempt: Attempt) -> Option<LogIndex> {
        let group = GroupId::of_partition(self.keys[self.requests[attempt.request].key].partition);
        let process = self.nodes[number].process.as_ref()?;
        process.gates.get(&group)?.read_index()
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
            self.respond(attempt, Response::NotApplied(None));
            return Ok(());
        };
        match step {
            Step::IndexRequested => match gate.begin_read(local, super::reads::RENEW_WITHIN) {
                Some(ticket) => {
                    if ticket.renew {
                        self.deliver(number, Event::RenewLease { partition });
                    }
                    let step = Step::IndexRead { ticket, index: gate.applied() };
                    self.schedule_read_step(number, read, step, MICROS..500 * MICROS);
                }
                None => {
                    let requester = Requester::Follower(read);
                    self.submit(number, group, requester, |reply| Event::Read { partition, reply });
                }
            },
            Step::IndexRead { ticket, index } if gate.is_lease_still_valid(&ticket, local) => {
                self.send_read_index(read, index);
            }
            Step::IndexRead { .. } => self.respond(attempt, Response::NotApplied(None)),
            Step::IndexReceived { index, .. } if gate.applied() >= index => {
                let generation = gate.generation();
                let found = self.look_up(number, attempt)?;
                let step = Step::ValueRead { generation, read: found };
                self.schedule_read_step(number, read, step, MICROS..500 * MICROS);
            }
            Step::IndexReceived { deadline, .. } if self.now >= deadline => {
                self.request_quorum_read(number, attempt);
            }
            Step::IndexReceived { .. } => {
                gate.note_reader();
                self.schedule_read_step(number, read, step, POLL_INTERVAL..POLL_INTERVAL + 1);
            }
            Step::ValueRead { generation, read: found } => {
                // Only the leader's clock decides whether a value has expired.
                let can_expire =
                    found.as_ref().is_some_and(|found| found.expires_at_ms != u64::MAX);
                let is_same = gate.generation() == generation
                    && self.followed_leader(number, attempt) == Some(read.leader);
                if can_expire || !is_same {
                    self.request_quorum_read(number, attempt);
                } else {
                    self.counters.follower_reads += 1;
                    self.respond(attempt, Response::Read(found));
                }
            }
        }
        Ok(())
    }
}
