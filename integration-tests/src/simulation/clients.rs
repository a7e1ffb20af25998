//! Simulated clients. They read and write a few hot keys through any node, follow leader hints,
//! time out, and record a history that is checked at the end of the run.
//!
//! A request that is rejected as not applied is retried within the same invocation. Each attempt
//! has a unique value, so a rejected write that took effect is detected. A request with an unknown
//! outcome is retried only if it has an idempotency key. All its attempts then carry the same
//! value, which must take effect at most once.
//!
//! All attempts of a write carry the same [stamp](super::stamps).
//!
//! Some values expire, and some requests append to [journals](crate::checker::journal).

mod responses;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::{Action, Command, Condition, IdempotencyKey, Lifetime, Write, WriteResult};
use kvcore::routing::writes::{Mode, WriteRequest};
use kvcore::stamp::Stamp;
use kvcore::{Event, GroupId, Time, Version};

use super::fixtures::encode;
use super::journal;
use super::profile::{MICROS, MILLIS, SECONDS};
use super::world::{Read, Requester, SimEvent, World};
use crate::checker::journal as journals;
use crate::checker::versioned::NEVER;

/// The request timeout of `LongTimeout` clients, including retries.
const LONG_TIMEOUT: u64 = 2 * SECONDS;
/// The request timeout of all other clients. It is short so that an isolated leader does not block
/// them.
const SHORT_TIMEOUT: u64 = 120 * MILLIS;
/// How long idempotency records are kept: several times longer than any client retries.
const IDEMPOTENCY_WINDOW_MS: u64 = 10_000;
/// The range of TTLs for expiring values.
const LIFETIME_MS: std::ops::Range<u64> = 50..2500;
/// Long enough to show a jump of the time by a few seconds, or a restart of all nodes.
const LONG_LIFETIME_MS: std::ops::Range<u64> = 2500..40_000;

/// One attempt of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The index in `World::requests`.
    pub request: usize,
    /// The attempt number, starting at 1.
    pub number: u32,
}

/// The response to an attempt.
#[derive(Clone, Debug)]
pub enum Response {
    /// The result of a put or a delete.
    Written(WriteResult),
    /// The result of a read.
    Read(Read),
    /// The TTL of the value with this version was changed. `None` if the key was absent.
    Touched(Option<Version>),
    /// The entry was appended to the journal at this position.
    Appended(u64),
    /// The request was not applied. Carries the leader hint, if any.
    NotApplied(Option<usize>),
    /// The outcome is unknown.
    Unknown,
}

/// The operation that a request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientOperation {
    Put(Condition),
    Delete(Condition),
    /// Changes the TTL of the value.
    Touch,
    /// Appends an entry to a journal, with an atomic batch.
    Append {
        /// Whether the batch includes a failing condition, so that none of its writes may take
        /// effect.
        must_fail: bool,
    },
    Read,
}

/// A request, from its invocation to its response.
#[derive(Clone, Debug)]
pub struct Request {
    client: usize,
    /// The index in `World::keys`.
    pub key: usize,
    pub operation: ClientOperation,
    /// The TTL of the value.
    pub lifetime: Lifetime,
    /// The journal key to read, if the request reads a journal.
    pub part: usize,
    /// The invocation time.
    pub invoked: u64,
    /// The response time, or `NEVER` if there is no definite response.
    pub returned: u64,
    attempts: u32,
    /// Whether an attempt is in flight.
    in_flight: bool,
    pub has_idempotency_key: bool,
    /// Whether an earlier attempt had an unknown outcome.
    in_doubt: bool,
    /// Whether the client has failed over from an attempt that is still on its way.
    pub(super) has_delayed_attempt: bool,
    /// The cluster's wall time when a node first received the request.
    first_received_ms: Option<u64>,
    /// `None` while the client does not know the time.
    stamp: Option<Stamp>,
    /// Each machine's monotonic clock at the invocation.
    first_clocks: Vec<Time>,
    /// The value of the last attempt.
    pub value: Bytes,
    /// The values of the attempts that were rejected as not applied.
    pub rejected: Vec<Bytes>,
    /// The final response.
    pub response: Option<Response>,
}

/// The workload and timeout of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientKind {
    /// Reads and writes with `LONG_TIMEOUT`.
    #[default]
    LongTimeout,
    /// Reads and writes with `SHORT_TIMEOUT`.
    ShortTimeout,
    /// Only reads, with `SHORT_TIMEOUT`.
    Reader,
}

/// A client with at most one request in progress.
#[derive(Clone, Debug, Default)]
pub struct Client {
    kind: ClientKind,
    current_request: Option<usize>,
    leaders: BTreeMap<GroupId, usize>,
    versions: BTreeMap<usize, Option<Version>>,
}

impl Client {
    /// Creates `count` clients, cycling through the kinds.
    #[must_use]
    pub fn all(count: usize) -> Vec<Self> {
        let kinds = [ClientKind::LongTimeout, ClientKind::ShortTimeout, ClientKind::Reader];
        let client = |number: usize| Self { kind: kinds[number % kinds.len()], ..Self::default() };
        (0..count).map(client).collect()
    }

    fn timeout(&self) -> u64 {
        match self.kind {
            ClientKind::LongTimeout => LONG_TIMEOUT,
            ClientKind::ShortTimeout | ClientKind::Reader => SHORT_TIMEOUT,
        }
    }
}

impl World {
    pub(super) fn start_request(&mut self, client: usize) {
        if self.is_healing || self.clients[client].current_request.is_some() {
            return;
        }

        let key = self.rng.index(self.keys.len());
        let known = self.clients[client].versions.get(&key).copied();
        let condition = match (self.rng.index(6), known) {
            (0, Some(Some(version))) => Condition::Version(version),
            (1, Some(None)) => Condition::Absent,
            (2, _) => Condition::Present,
            _ => Condition::Always,
        };

        let reads_only = self.clients[client].kind == ClientKind::Reader || self.spares_key(key);
        let is_journal = self.keys[key].is_journal;
        let lifetime = match self.rng.index(8) {
            0 => Lifetime::Kept,
            1..3 => Lifetime::Millis(self.rng.within(&LIFETIME_MS)),
            3 => Lifetime::Millis(self.rng.within(&LONG_LIFETIME_MS)),
            _ => Lifetime::Unlimited,
        };

        let operation = match self.rng.index(20) {
            0..9 => ClientOperation::Read,
            _ if reads_only => ClientOperation::Read,
            _ if is_journal => ClientOperation::Append { must_fail: self.rng.chance(200) },
            9..17 => ClientOperation::Put(condition),
            17 => ClientOperation::Touch,
            _ => ClientOperation::Delete(condition),
        };
        let has_idempotency_key = match operation {
            ClientOperation::Put(_) => self.rng.chance(300),
            ClientOperation::Append { .. } => true,
            ClientOperation::Delete(_) | ClientOperation::Touch | ClientOperation::Read => false,
        };

        let request = self.requests.len();
        self.requests.push(Request {
            client,
            key,
            operation,
            lifetime,
            part: self.rng.index(journals::PARTS),
            invoked: self.now,
            returned: NEVER,
            attempts: 0,
            in_flight: false,
            has_idempotency_key,
            in_doubt: false,
            has_delayed_attempt: false,
            first_received_ms: None,
            stamp: None,
            first_clocks: self.monotonic_clocks(),
            value: Bytes::new(),
            rejected: Vec::new(),
            response: None,
        });

        self.clients[client].current_request = Some(request);
        self.attempt(request);
        let timeout = self.clients[client].timeout();
        self.after(timeout, SimEvent::ClientTimesOut { request });
    }

    fn attempt(&mut self, number: usize) {
        self.values += 1;
        let padding = self.rng.index(120);
        let request = &mut self.requests[number];
        let value = match self.keys[request.key].is_journal {
            true => journals::entry(self.values),
            false => Bytes::from(format!("{}:{}", self.values, "x".repeat(padding))),
        };
        request.attempts += 1;
        request.in_flight = true;
        if !request.has_idempotency_key || request.attempts == 1 {
            request.value = value;
        }
        let group = GroupId::of_partition(self.keys[request.key].partition);
        let attempt = Attempt { request: number, number: request.attempts };
        let hint = self.clients[request.client].leaders.get(&group).copied();
        // Reads often ignore the hint, to check that a deposed leader rejects them.
        let misroute_per_mille = if request.operation == ClientOperation::Read { 400 } else { 100 };
        let node = match hint {
            Some(node) if !self.rng.chance(misroute_per_mille) => node,
            _ => self.rng.index(self.nodes.len()),
        };
        let delay = self.rng.within(&(50 * MICROS..MILLIS));
        self.stamp_write(node, number);
        self.after(delay, SimEvent::RequestArrives { node, attempt });
    }

    /// Stamps a request that writes, unless it has a stamp.
    fn stamp_write(&mut self, node: usize, number: usize) {
        let request = &self.requests[number];
        if request.operation == ClientOperation::Read {
            return;
        }

        let lifetime_ms = match request.has_idempotency_key {
            true => IDEMPOTENCY_WINDOW_MS,
            false => self.clients[request.client].timeout() / MILLIS,
        };
        let stamp = request.stamp.or_else(|| self.stamp(node, request.invoked, lifetime_ms));
        self.requests[number].stamp = stamp;
    }

    fn is_current(&self, attempt: Attempt) -> bool {
        let request = &self.requests[attempt.request];
        request.response.is_none() && request.in_flight && request.attempts == attempt.number
    }

    pub(super) fn request_arrives(&mut self, node: usize, attempt: Attempt) {
        if self.nodes[node].process.is_none() {
            self.respond(attempt, Response::NotApplied(None));
            return;
        }

        let key = self.keys[self.requests[attempt.request].key].clone();
        if self.requests[attempt.request].operation == ClientOperation::Read {
            self.read_arrives(node, attempt);
            return;
        }

        let command = self.command_of(node, attempt);
        let Some(command) = command.filter(|_| !self.has_window_ended_early(node, attempt)) else {
            self.respond(attempt, Response::NotApplied(None));
            return;
        };

        let stamp = self.requests[attempt.request].stamp.filter(|_| self.checks_stamps(node));
        if stamp.is_none() && self.checks_stamps(node) {
            self.respond(attempt, Response::NotApplied(None));
            return;
        }

        let partition = key.partition;
        let group = GroupId::of_partition(key.partition);
        let submitted = self.submit(node, group, Requester::Client(attempt), |reply| {
            Event::Write { partition, command, reply, wait_until: Time::NEVER, stamp }
        });
        if let Some(stamp) = stamp {
            let first_clocks = self.requests[attempt.request].first_clocks.clone();
            self.note_stamped_write(submitted, stamp, &first_clocks);
        }
    }

    /// Returns whether a retry comes after its idempotency window. Clients retry only briefly, so this needs
    /// the documented exception: during a stop of all nodes, their wall clocks have moved forward by more
    /// than the error that the cluster had detected. Stamps need no exception.
    fn has_window_ended_early(&mut self, node: usize, attempt: Attempt) -> bool {
        let Some(key) = self.idempotency_key_of(node, attempt) else { return false };
        let request = &mut self.requests[attempt.request];
        let first_ms = *request.first_received_ms.get_or_insert(key.received_ms);

        let group = GroupId::of_partition(self.keys[request.key].partition);
        let corrected_ms = first_ms + self.oracle.detected_error_ms(group, request.invoked);
        let is_late = request.in_doubt && key.received_ms >= corrected_ms + key.window_ms;
        is_late && self.is_time_lost() && !self.checks_stamps(node)
    }

    /// Builds the command for a write attempt. Returns `None` if the node has no view yet.
    fn command_of(&self, node: usize, attempt: Attempt) -> Option<Command> {
        let request = &self.requests[attempt.request];
        let Request { has_idempotency_key, lifetime, .. } = *request;
        let key = self.keys[request.key].bytes.clone();
        let value = request.value.clone();
        let (action, condition) = match request.operation {
            ClientOperation::Put(condition) => {
                (Action::Put { value, content_type: None, lifetime }, condition)
            }
            ClientOperation::Delete(condition) => (Action::Delete, condition),
            ClientOperation::Touch => (Action::Touch { lifetime }, Condition::Always),
            ClientOperation::Append { must_fail } => {
                let idempotency_key = self.idempotency_key_of(node, attempt)?;
                let append = journal::append(&key, &value, &idempotency_key, must_fail);
                return Some(encode(append));
            }
            ClientOperation::Read => return None,
        };

        let write = Write { key, action, condition, idempotency_key: None };
        if write.is_plain() && !has_idempotency_key {
            return Some(encode(WriteRequest::one(write)));
        }

        let idempotency_key = self.idempotency_key_of(node, attempt)?;
        let write =
            Write { idempotency_key: has_idempotency_key.then_some(idempotency_key), ..write };
        if attempt.request.is_multiple_of(2) {
            return Some(encode(WriteRequest::one(write)));
        }

        let action = Action::Delete;
        let condition = Condition::Version(Version(u64::MAX));
        let rejected = Write { key: write.key.clone(), action, condition, idempotency_key: None };
        Some(encode(WriteRequest::new(Mode::Independent, vec![rejected, write])))
    }

    /// Builds the idempotency key of a request. Returns `None` if the node has no view yet.
    fn idempotency_key_of(&self, node: usize, attempt: Attempt) -> Option<IdempotencyKey> {
        let process = self.nodes[node].process.as_ref().filter(|it| it.core.view().is_some())?;
        let received_ms = process.clock.unix_ms(self.nodes[node].clock.local(self.now));
        let text = format!("r{}", attempt.request);
        Some(IdempotencyKey {
            text,
            position: 0,
            received_ms,
            window_ms: IDEMPOTENCY_WINDOW_MS,
            is_packed: false,
            hashes_long_key: true,
            valid_until_ms: None,
        })
    }

    pub(super) fn retry_request(&mut self, request: usize) {
        let it = &self.requests[request];
        if it.response.is_none()
            && !it.in_flight
            && self.clients[it.client].current_request == Some(request)
        {
            self.attempt(request);
        }
    }

    pub(super) fn time_out_request(&mut self, request: usize) {
        let it = &mut self.requests[request];
        if it.response.is_some() || self.clients[it.client].current_request != Some(request) {
            return;
        }
        if it.in_flight || it.in_doubt || it.has_delayed_attempt {
            it.response = Some(Response::Unknown);
            self.counters.outcomes_unknown += 1;
        }
        let group = GroupId::of_partition(self.keys[it.key].partition);
        let client = it.client;
        self.clients[client].leaders.remove(&group);
        self.finish(request);
    }

    fn finish(&mut self, request: usize) {
        let client = self.requests[request].client;
        self.clients[client].current_request = None;
        let think_time = self.rng.within(&self.setup.profile.think_time);
        self.after(think_time, SimEvent::ClientStartsRequest { client });
    }
}
