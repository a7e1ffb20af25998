//! Simulated clients. They read and write a few hot keys through any node, follow leader hints, time out, and record a history that is checked at the end of the run.
//!
//! A request that is rejected as not applied is retried within the same invocation. Each attempt has a unique value, so a rejected write that took effect is detected. A request with an unknown outcome is retried only if it has an idempotency key. All its attempts then carry the same value, which must take effect at most once.
//!
//! Some values expire, and some requests append to [journals](crate::checker::journal).

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::partition::{
    Action, Command, Condition, Lifetime, Once, Settled, Write, WriteOutcome, WriteResult,
};
use kvcore::{Event, GroupId, Level, Rejection, Reply, Version};

use super::journal;
use super::profile::{MICROS, MILLIS, SECONDS};
use super::report::Violation;
use super::world::{Asker, Happening, Read, World};
use crate::checker::journal as journals;
use crate::checker::versioned::NEVER;

/// The request timeout of `LongTimeout` clients, including retries.
const PATIENCE: u64 = 2 * SECONDS;
/// The request timeout of all other clients. It is short so that an isolated leader does not block them.
const IMPATIENCE: u64 = 120 * MILLIS;
/// How long idempotency records are kept: several times longer than any client retries.
const WINDOW_MS: u64 = 10_000;
/// The range of TTLs for expiring values.
const LIFETIME_MS: std::ops::Range<u64> = 50..2500;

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
pub enum Answer {
    /// The outcome of a write.
    Written(WriteOutcome),
    /// The result of a read.
    Saw(Read),
    /// The TTL of the value with this version was changed. `None` if the key was absent.
    Touched(Option<Version>),
    /// The entry was appended to the journal at this position.
    Entered(u64),
    /// The request was not applied. Carries the leader hint, if any.
    NotApplied(Option<usize>),
    /// The outcome is unknown.
    Unknown,
}

/// The operation that a request performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wish {
    Put(Condition),
    Delete(Condition),
    /// Changes the TTL of the value.
    Touch,
    /// Appends an entry to a journal, with an atomic batch.
    Enter {
        /// Whether the batch includes a failing condition, so that none of its writes may take effect.
        is_doomed: bool,
    },
    Read,
}

/// A request, from its invocation to its response.
#[derive(Clone, Debug)]
pub struct Request {
    client: usize,
    /// The index in `World::keys`.
    pub key: usize,
    pub wish: Wish,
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
    open: bool,
    named: bool,
    /// Whether an earlier attempt had an unknown outcome.
    in_doubt: bool,
    /// Whether this read has committed a `Command::Tick` because it found a value that may have expired.
    pub(super) is_timed: bool,
    /// The value of the last attempt.
    pub value: Bytes,
    /// The values of the attempts that were rejected as not applied.
    pub refused: Vec<Bytes>,
    /// The final response.
    pub answer: Option<Answer>,
}

/// The workload and timeout of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Habit {
    /// Reads and writes with `LONG_TIMEOUT`.
    #[default]
    Patient,
    /// Reads and writes with `SHORT_TIMEOUT`.
    Impatient,
    /// Only reads, with `SHORT_TIMEOUT`.
    Reader,
}

/// A client with at most one request in progress.
#[derive(Clone, Debug, Default)]
pub struct Client {
    habit: Habit,
    busy: Option<usize>,
    leaders: BTreeMap<GroupId, usize>,
    versions: BTreeMap<usize, Option<Version>>,
}

impl Client {
    /// Creates `count` clients, cycling through the kinds.
    #[must_use]
    pub fn all(count: usize) -> Vec<Self> {
        let habits = [Habit::Patient, Habit::Impatient, Habit::Reader];
        let client =
            |number: usize| Self { habit: habits[number % habits.len()], ..Self::default() };
        (0..count).map(client).collect()
    }

    fn patience(&self) -> u64 {
        match self.habit {
            Habit::Patient => PATIENCE,
            Habit::Impatient | Habit::Reader => IMPATIENCE,
        }
    }
}

impl World {
    pub(super) fn client_acts(&mut self, client: usize) {
        if self.clearing || self.clients[client].busy.is_some() {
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
        let reads_only = self.clients[client].habit == Habit::Reader;
        let is_journal = self.keys[key].is_journal;
        let lifetime = match self.rng.index(8) {
            _ if self.usable_level() < Level::TTL_AND_BATCHES => Lifetime::Unlimited,
            0 => Lifetime::Kept,
            1..4 => Lifetime::Millis(self.rng.within(&LIFETIME_MS)),
            _ => Lifetime::Unlimited,
        };
        let wish = match self.rng.index(20) {
            0..9 => Wish::Read,
            _ if reads_only => Wish::Read,
            _ if is_journal => Wish::Enter { is_doomed: self.rng.chance(200) },
            9..17 => Wish::Put(condition),
            17 if self.usable_level() >= Level::TTL_AND_BATCHES => Wish::Touch,
            _ => Wish::Delete(condition),
        };
        let named = match wish {
            Wish::Put(_) => self.rng.chance(300),
            Wish::Enter { .. } => true,
            Wish::Delete(_) | Wish::Touch | Wish::Read => false,
        };
        let request = self.requests.len();
        self.requests.push(Request {
            client,
            key,
            wish,
            lifetime,
            part: self.rng.index(journals::PARTS),
            invoked: self.now,
            returned: NEVER,
            attempts: 0,
            open: false,
            named,
            in_doubt: false,
            is_timed: false,
            value: Bytes::new(),
            refused: Vec::new(),
            answer: None,
        });
        self.clients[client].busy = Some(request);
        self.attempt(request);
        let patience = self.clients[client].patience();
        self.after(patience, Happening::ClientGivesUp { request });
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
        request.open = true;
        request.is_timed = false;
        if !request.named || request.attempts == 1 {
            request.value = value;
        }
        let group = GroupId::of_partition(self.keys[request.key].partition);
        let attempt = Attempt { request: number, number: request.attempts };
        let hint = self.clients[request.client].leaders.get(&group).copied();
        // Reads often ignore the hint, to check that a deposed leader rejects them.
        let stray = if request.wish == Wish::Read { 400 } else { 100 };
        let node = match hint {
            Some(node) if !self.rng.chance(stray) => node,
            _ => self.rng.index(self.nodes.len()),
        };
        let delay = self.rng.within(&(50 * MICROS..MILLIS));
        self.after(delay, Happening::RequestArrives { node, attempt });
    }

    fn is_current(&self, attempt: Attempt) -> bool {
        let request = &self.requests[attempt.request];
        request.answer.is_none() && request.open && request.attempts == attempt.number
    }

    pub(super) fn request_arrives(&mut self, node: usize, attempt: Attempt) {
        if self.nodes[node].process.is_none() {
            self.answer(attempt, Answer::NotApplied(None));
            return;
        }
        let key = self.keys[self.requests[attempt.request].key].clone();
        if self.requests[attempt.request].wish == Wish::Read {
            self.read_arrives(node, attempt);
            return;
        }
        let Some(command) = self.command_of(node, attempt) else {
            self.answer(attempt, Answer::NotApplied(None));
            return;
        };
        let (partition, group) = (key.partition, GroupId::of_partition(key.partition));
        self.ask(node, group, Asker::Client(attempt), |reply| Event::Write {
            partition,
            command,
            reply,
        });
    }

    /// Builds the command for a write attempt. Returns `None` if the node's feature level does not support it.
    fn command_of(&self, node: usize, attempt: Attempt) -> Option<Command> {
        let request = &self.requests[attempt.request];
        let Request { named, lifetime, .. } = *request;
        let (key, value) = (self.keys[request.key].bytes.clone(), request.value.clone());
        let (action, condition) = match request.wish {
            Wish::Put(condition) if !named && lifetime == Lifetime::Unlimited => {
                return Some(Command::Put { key, value, content_type: None, condition });
            }
            Wish::Put(condition) => {
                (Action::Put { value, content_type: None, lifetime }, condition)
            }
            Wish::Delete(condition) => return Some(Command::Delete { key, condition }),
            Wish::Touch => (Action::Touch { lifetime }, Condition::Always),
            Wish::Enter { is_doomed } => {
                let once = self.name_of(node, attempt)?;
                return Some(journal::entering(&key, &value, &once, is_doomed));
            }
            Wish::Read => return None,
        };
        let once = self.name_of(node, attempt)?;
        let write = Write { key, action, condition, once: named.then_some(once) };
        let view = self.nodes[node].process.as_ref()?.core.view()?;
        if view.level < Level::WATCHES_AND_TOKENS || attempt.request.is_multiple_of(2) {
            return Some(Command::Write(write));
        }
        let (action, condition) = (Action::Delete, Condition::Version(Version(u64::MAX)));
        let refused = Write { key: write.key.clone(), action, condition, once: None };
        Some(Command::Series(vec![refused, write]))
    }

    /// Builds the idempotency key of a request. Returns `None` if the node's feature level does not support it.
    fn name_of(&self, node: usize, attempt: Attempt) -> Option<Once> {
        let process = self.nodes[node].process.as_ref()?;
        process.core.view().filter(|view| view.level >= Level::TTL_AND_BATCHES)?;
        let taken_ms = process.clock.unix_ms(self.nodes[node].clock.local(self.now));
        let name = format!("r{}", attempt.request);
        Some(Once { name, place: 0, taken_ms, window_ms: WINDOW_MS })
    }

    /// Handles a core's reply to a client's attempt.
    pub(super) fn answered(&mut self, number: usize, attempt: Attempt, reply: Reply) {
        let hint = |leader: Option<placement::NodeId>| {
            leader.and_then(|leader| self.nodes.iter().position(|node| node.id == leader))
        };
        let answer = match reply {
            Reply::Written(WriteOutcome::Ticked) => {
                self.requests[attempt.request].is_timed = true;
                return self.ask_for_round(number, attempt);
            }
            Reply::Written(WriteOutcome::ReadOnly { .. }) => {
                self.counters.read_only_refusals += 1;
                Answer::NotApplied(None)
            }
            Reply::Written(outcome) => decided(outcome),
            Reply::Readable => {
                self.counters.round_reads += 1;
                match self.look_up(number, attempt) {
                    Ok(read) if self.has_expired(number, attempt, &read) => {
                        self.counters.expiries_met += 1;
                        if !self.setup.faults.expiry_unlogged {
                            return self.tick_clock(number, attempt);
                        }
                        Answer::Saw(None)
                    }
                    Ok(read) => Answer::Saw(read),
                    Err(_) => Answer::Unknown,
                }
            }
            Reply::Refused(Rejection::NotLeader { leader, .. }) => Answer::NotApplied(hint(leader)),
            Reply::Refused(_) => Answer::NotApplied(None),
            Reply::Unknown | Reply::Done | Reply::Cluster(_) => Answer::Unknown,
        };
        self.answer(attempt, answer);
    }

    pub(super) fn answer(&mut self, attempt: Attempt, answer: Answer) {
        let delay = self.rng.within(&(50 * MICROS..MILLIS));
        self.after(delay, Happening::ClientHears { attempt, answer });
    }

    pub(super) fn client_hears(
        &mut self,
        attempt: Attempt,
        answer: Answer,
    ) -> Result<(), Violation> {
        i1_acknowledged_writes_are_committed(self, attempt, &answer)?;
        if !self.is_current(attempt) {
            return Ok(());
        }
        let (client, group) = {
            let request = &self.requests[attempt.request];
            (request.client, GroupId::of_partition(self.keys[request.key].partition))
        };
        let request = &mut self.requests[attempt.request];
        let goes_on = request.named && matches!(answer, Answer::Unknown);
        request.in_doubt |= goes_on;
        let answer = if goes_on { Answer::NotApplied(None) } else { answer };
        if let Answer::NotApplied(leader) = answer {
            self.counters.requests_refused += 1;
            let patience = self.clients[client].patience();
            let request = &mut self.requests[attempt.request];
            request.open = false;
            if !request.named {
                let value = request.value.clone();
                request.refused.push(value);
            }
            match leader {
                Some(leader) => self.clients[client].leaders.insert(group, leader),
                None => self.clients[client].leaders.remove(&group),
            };
            if self.now < request.invoked + patience && !self.clearing {
                let request = attempt.request;
                let wait = if leader.is_some() { 0..MILLIS } else { MILLIS..30 * MILLIS };
                let wait = self.rng.within(&wait);
                self.after(wait, Happening::ClientTriesAgain { request });
            } else {
                let request = &mut self.requests[attempt.request];
                request.answer = request.in_doubt.then_some(Answer::Unknown);
                self.finish(attempt.request);
            }
            return Ok(());
        }
        let seen = match &answer {
            Answer::Written(WriteOutcome::Put(version)) => Some(Some(*version)),
            Answer::Written(WriteOutcome::Deleted(_)) => Some(None),
            Answer::Written(WriteOutcome::ConditionFailed(version)) => Some(*version),
            Answer::Saw(read) => Some(read.as_ref().map(|found| found.version)),
            Answer::Touched(version) => Some(*version),
            Answer::Written(
                WriteOutcome::Truncate(_)
                | WriteOutcome::Verify
                | WriteOutcome::Scrub
                | WriteOutcome::Compared { .. }
                | WriteOutcome::Settled { .. }
                | WriteOutcome::NotTaken(_)
                | WriteOutcome::Expired
                | WriteOutcome::Ticked
                | WriteOutcome::EventsKept { .. }
                | WriteOutcome::EventsForgotten
                | WriteOutcome::Series(_)
                | WriteOutcome::Restored(_)
                | WriteOutcome::ReadOnly { .. }
                | WriteOutcome::ReadOnlySet(_),
            )
            | Answer::Entered(_)
            | Answer::NotApplied(_)
            | Answer::Unknown => None,
        };
        let key = self.requests[attempt.request].key;
        if let Some(seen) = seen {
            self.clients[client].versions.insert(key, seen);
        }
        match &answer {
            Answer::Written(WriteOutcome::ConditionFailed(_)) => {
                self.counters.conditions_refused += 1;
            }
            Answer::Written(_) | Answer::Touched(_) => self.counters.writes_acknowledged += 1,
            Answer::Entered(_) => self.counters.batches_acknowledged += 1,
            Answer::Unknown => {
                self.counters.outcomes_unknown += 1;
                self.clients[client].leaders.remove(&group);
            }
            Answer::Saw(_) | Answer::NotApplied(_) => {}
        }
        let request = &mut self.requests[attempt.request];
        if !matches!(answer, Answer::Unknown) {
            request.returned = self.now;
        }
        request.answer = Some(answer);
        self.finish(attempt.request);
        Ok(())
    }

    pub(super) fn client_tries_again(&mut self, request: usize) {
        let it = &self.requests[request];
        if it.answer.is_none() && !it.open && self.clients[it.client].busy == Some(request) {
            self.attempt(request);
        }
    }

    pub(super) fn client_gives_up(&mut self, request: usize) {
        let it = &mut self.requests[request];
        if it.answer.is_some() || self.clients[it.client].busy != Some(request) {
            return;
        }
        if it.open || it.in_doubt {
            it.answer = Some(Answer::Unknown);
            self.counters.outcomes_unknown += 1;
        }
        let group = GroupId::of_partition(self.keys[it.key].partition);
        let client = it.client;
        self.clients[client].leaders.remove(&group);
        self.finish(request);
    }

    fn finish(&mut self, request: usize) {
        let client = self.requests[request].client;
        self.clients[client].busy = None;
        let think = self.rng.within(&self.setup.profile.think);
        self.after(think, Happening::ClientActs { client });
    }
}

/// Converts a write outcome to the client's response. A deduplicated retry gets the same response as the original.
fn decided(outcome: WriteOutcome) -> Answer {
    match outcome {
        WriteOutcome::Settled { settled: Settled::One(WriteResult::Put(version)), .. } => {
            Answer::Written(WriteOutcome::Put(version))
        }
        WriteOutcome::Settled {
            settled: Settled::One(WriteResult::ConditionFailed(version)),
            ..
        } => Answer::Written(WriteOutcome::ConditionFailed(version)),
        WriteOutcome::Settled { settled: Settled::One(WriteResult::Touched(version)), .. } => {
            Answer::Touched(Some(version))
        }
        WriteOutcome::Settled { settled: Settled::One(WriteResult::Absent), .. } => {
            Answer::Touched(None)
        }
        WriteOutcome::Settled { settled: Settled::None { .. }, .. } => {
            Answer::Written(WriteOutcome::ConditionFailed(None))
        }
        WriteOutcome::Settled { settled: Settled::All(results), .. } => {
            journal::place(&results).map_or(Answer::Unknown, Answer::Entered)
        }
        WriteOutcome::NotTaken(_) => Answer::Unknown,
        WriteOutcome::Series(outcomes) => {
            outcomes.into_iter().last().map_or(Answer::Unknown, decided)
        }
        other => Answer::Written(other),
    }
}

/// I1: an acknowledged write is committed, with the version that the response reported.
fn i1_acknowledged_writes_are_committed(
    world: &World,
    attempt: Attempt,
    answer: &Answer,
) -> Result<(), Violation> {
    let request = &world.requests[attempt.request];
    if let Answer::Entered(place) = answer {
        return world.i1_journal_has(request, *place);
    }
    let Answer::Written(outcome) = answer else { return Ok(()) };
    let holds = match outcome {
        WriteOutcome::Put(version) => {
            attempt.number != request.attempts
                || world.oracle.version_of(&request.value) == Some(*version)
        }
        WriteOutcome::Deleted(version) => world
            .oracle
            .effected(&world.keys[request.key].bytes)
            .iter()
            .any(|effect| effect.version == *version && effect.value.is_none()),
        WriteOutcome::ConditionFailed(_) => true,
        WriteOutcome::Truncate(_)
        | WriteOutcome::Verify
        | WriteOutcome::Scrub
        | WriteOutcome::Compared { .. }
        | WriteOutcome::Settled { .. }
        | WriteOutcome::NotTaken(_)
        | WriteOutcome::Expired
        | WriteOutcome::Ticked
        | WriteOutcome::EventsKept { .. }
        | WriteOutcome::EventsForgotten
        | WriteOutcome::Series(_)
        | WriteOutcome::Restored(_)
        | WriteOutcome::ReadOnly { .. }
        | WriteOutcome::ReadOnlySet(_) => false,
    };
    if holds {
        return Ok(());
    }
    Err(Violation::new("I1", format!("{request:?} was acknowledged as {outcome:?}")))
}
