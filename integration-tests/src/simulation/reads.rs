//! The read path of a node: under a lease, or after a quorum round.

use std::time::Duration;

use kvcore::partition::{Command, Record};
use kvcore::read_gate::ReadTicket;
use kvcore::{Event, GroupId};

use super::clients::{Attempt, Response};
use super::profile::MICROS;
use super::report::Violation;
use super::world::{Found, Read, Requester, SimEvent, World};
use crate::checker::journal as journals;

/// A read renews the lease if less than this time remains.
pub(super) const RENEW_WITHIN: Duration = Duration::from_millis(250);

impl World {
    pub(super) fn read_arrives(&mut self, number: usize, attempt: Attempt) {
        let partition = self.keys[self.requests[attempt.request].key].partition;
        let node = &self.nodes[number];
        let local = node.clock.local(self.now);
        let gate = node
            .process
            .as_ref()
            .and_then(|process| process.gates.get(&GroupId::of_partition(partition)));
        match gate.and_then(|gate| gate.begin_read(local, RENEW_WITHIN)) {
            Some(ticket) => {
                if ticket.renew {
                    self.deliver(number, Event::RenewLease { partition });
                }
                self.gate_step(number, attempt, ticket, None);
            }
            None => self.read_as_follower(number, attempt),
        }
    }

    fn gate_step(&mut self, node: usize, attempt: Attempt, ticket: ReadTicket, read: Option<Read>) {
        let delay = self.rng.within(&(MICROS..500 * MICROS));
        let incarnation = self.nodes[node].incarnation;
        self.after(delay, SimEvent::GateRead { node, incarnation, attempt, ticket, read });
    }

    pub(super) fn request_quorum_read(&mut self, node: usize, attempt: Attempt) {
        let partition = self.keys[self.requests[attempt.request].key].partition;
        let group = GroupId::of_partition(partition);
        self.submit(node, group, Requester::Client(attempt), |reply| Event::Read {
            partition,
            reply,
        });
    }

    pub(super) fn gate_read(
        &mut self,
        number: usize,
        attempt: Attempt,
        ticket: ReadTicket,
        read: Option<Read>,
    ) -> Result<(), Violation> {
        let Some(read) = read else {
            let read = self.look_up(number, attempt)?;
            self.gate_step(number, attempt, ticket, Some(read));
            return Ok(());
        };
        let group = GroupId::of_partition(self.keys[self.requests[attempt.request].key].partition);
        let node = &self.nodes[number];
        let local = node.clock.local(self.now);
        let gate = node.process.as_ref().and_then(|process| process.gates.get(&group));
        if gate.is_some_and(|gate| gate.is_lease_still_valid(&ticket, local))
            && !self.has_expired(number, attempt, &read)
        {
            self.counters.lease_reads += 1;
            self.respond(attempt, Response::Read(read));
        } else {
            self.request_quorum_read(number, attempt);
        }
        Ok(())
    }

    /// Reads the value from the node's store. A value that has expired by the applied clock is
    /// absent.
    pub(super) fn look_up(&self, number: usize, attempt: Attempt) -> Result<Read, Violation> {
        let request = &self.requests[attempt.request];
        let key = &self.keys[request.key];
        let node = &self.nodes[number];
        let gate = node
            .process
            .as_ref()
            .and_then(|process| process.gates.get(&GroupId::of_partition(key.partition)));
        let Some(gate) = gate else { return Ok(None) };
        let rows = node.disk.visible().data.get(&(key.partition, gate.generation()));
        let bytes = rows.and_then(|rows| match key.is_journal {
            true => rows.records.get(&journals::key(&key.bytes, request.part)),
            false => rows.records.get(&key.bytes),
        });
        let Some(bytes) = bytes else { return Ok(None) };
        let record = Record::decode(bytes.clone())
            .map_err(|error| Violation::new("codec", error.to_string()))?;
        let expires_at_ms = record.expires_at_ms.unwrap_or(u64::MAX);
        let is_live = expires_at_ms > gate.applied_clock_ms();
        Ok(is_live.then_some(Found { version: record.version, value: record.value, expires_at_ms }))
    }

    /// Returns whether the value has expired by the leader's clock. Clients must not see the expiry
    /// before the log records it.
    pub(super) fn has_expired(&self, number: usize, attempt: Attempt, read: &Read) -> bool {
        let partition = self.keys[self.requests[attempt.request].key].partition;
        let node = &self.nodes[number];
        let gates = node.process.as_ref().map(|process| &process.gates);
        let gate = gates.and_then(|gates| gates.get(&GroupId::of_partition(partition)));
        let clock_ms = gate.map_or(0, |gate| gate.clock_ms(node.clock.local(self.now)));
        let has_ticked = self.requests[attempt.request].has_ticked;
        read.as_ref().is_some_and(|found| !has_ticked && found.expires_at_ms <= clock_ms)
    }

    /// Advances the partition's clock through the log, for a read that found an expired value.
    pub(super) fn tick_clock(&mut self, node: usize, attempt: Attempt) {
        let partition = self.keys[self.requests[attempt.request].key].partition;
        let group = GroupId::of_partition(partition);
        let command = Command::Tick;
        self.submit(node, group, Requester::Client(attempt), |reply| {
            Event::write(partition, command, reply)
        });
    }
}
