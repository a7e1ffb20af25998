//! Looks ahead in a connection's input for [groups](kvredis::pipeline) of commands.
//!
//! The commands stay unparsed in the input, so a connection that waits holds no memory for them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use kvcore::Level;
use kvredis::Call;
use kvredis::pipeline::{self, AcrossTags, Candidate, Group, Unit};
use kvredis::transaction::KEYS_MAX;
use retry::Backoff;

use super::Connection;
use super::input::READ_BYTES_MAX;
use crate::frontend::auth::Caller;
use crate::redis::client::Client;
use crate::redis::pipeline::Pipeline;
use crate::runtime::memory::Permit;

/// The fewest commands that a plan looks at, after groups have failed.
const WINDOW_MIN: usize = 16;
/// How long commands run one by one after a group has failed.
const PAUSE: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
/// The pause also grows with the time that the group has wasted, because its locks have delayed others.
const PENALTY_FACTOR: u32 = 30;
const PENALTY_MAX: Duration = Duration::from_secs(10);
/// More pipelines than this keep the disks busy without transactions.
const QUIET_WRITERS_MAX: usize = 3;
/// A shorter input is probably the whole pipeline.
const LONG_INPUT_BYTES: usize = 1 << 10;
/// The most input that a group covers.
pub(super) const LOOK_AHEAD_BYTES: usize = 256 << 10;

/// The groups among a connection's next commands. Commands are numbered by their replies.
pub(super) struct Plan {
    groups: VecDeque<Group>,
    /// The first command that has not been planned.
    end: usize,
    window: usize,
    pause: Backoff,
    paused_until: Instant,
    /// A clone of the node's counter while the connection pipelines writes.
    writer: Option<Arc<()>>,
    /// Counts an input buffer that has grown to [`LOOK_AHEAD_BYTES`].
    pub input_memory: Option<Permit>,
}

impl Plan {
    pub fn new() -> Self {
        Self {
            groups: VecDeque::new(),
            end: 0,
            window: KEYS_MAX,
            pause: PAUSE,
            paused_until: Instant::now(),
            writer: None,
            input_memory: None,
        }
    }

    /// Records how many of a group's commands were executed, and how long that took.
    pub fn note_result(&mut self, group: &Group, executed: usize, took: Duration) {
        if executed == group.commands.len() {
            return self.pause.reset();
        }

        // The command that has stopped the group runs alone.
        self.groups.clear();
        self.end = group.commands.start + executed + 1;
        self.window = (2 * executed).max(group.commands.len() / 4).clamp(WINDOW_MIN, KEYS_MAX);

        if executed < WINDOW_MIN / 2 {
            let penalty = (took * PENALTY_FACTOR).min(PENALTY_MAX);
            self.paused_until = Instant::now() + self.pause.next_delay() + penalty;
        }
    }

    pub fn note_idle(&mut self) {
        self.writer = None;
    }

    /// Takes the group that contains a command, without its earlier commands.
    fn take_group(&mut self, command: usize) -> Option<Group> {
        while self.groups.pop_front_if(|group| group.commands.end <= command).is_some() {}

        let group = self.groups.pop_front_if(|group| group.commands.start <= command)?;
        Some(Group { commands: command..group.commands.end, ..group })
    }
}

impl Connection {
    /// Returns the group that begins with the current command, if any.
    pub(super) fn next_group(
        &mut self,
        current: &Call,
        words: &[Bytes],
        caller: &Caller,
    ) -> Option<Group> {
        if self.input.is_empty() || self.session.multi.is_open() || !Unit::can_begin_with(current) {
            return None;
        }
        let is_parallel = self.server.options.pipeline == Pipeline::Parallel;
        if is_parallel && current.single_operation().is_some() {
            return None;
        }

        if current.writes() {
            self.note_writer();
        }
        if self.replies >= self.plan.end && self.should_plan(current) {
            self.fill_input(READ_BYTES_MAX);
            if self.reserve_look_ahead(current) {
                self.fill_input(LOOK_AHEAD_BYTES);
            }
            self.plan_groups(current, words, caller);
        }
        self.plan.take_group(self.replies)
    }

    /// Counts the connection among those that pipeline writes, until it is idle.
    pub(super) fn note_writer(&mut self) {
        self.plan.writer.get_or_insert_with(|| Arc::clone(&self.server.pipelining_writers));
    }

    fn should_plan(&self, current: &Call) -> bool {
        let is_slow = self.server.frontend.service().views().with(|view| {
            view.is_some_and(|view| match current.single_operation() {
                Some(operation) if operation.writes() => true,
                Some(read) => !self.server.transactions.leads(view.ring.partition_of(&read.key)),
                None => view.state.level >= Level::PIPELINED_TRANSACTIONS,
            })
        });
        is_slow && Instant::now() >= self.plan.paused_until
    }

    /// Adds the input that has already arrived, so that the size of a read does not split a group.
    fn fill_input(&mut self, bytes_max: usize) {
        if (LONG_INPUT_BYTES..bytes_max / 2).contains(&self.input.len()) {
            self.input.reserve(bytes_max - self.input.len());
            // The next read notices an error or the end of the input.
            let _ = self.socket.read(&mut self.input).now_or_never();
        }
    }

    /// Reserves a larger input buffer for a bulk load, whose transactions have a fixed cost in each
    /// partition. Returns whether to use it.
    fn reserve_look_ahead(&mut self, current: &Call) -> bool {
        let may_write = current.writes() || current.single_operation().is_none();
        let is_bulk_load = may_write && self.input.len() >= READ_BYTES_MAX / 2;
        let is_uncontended =
            self.plan.window == KEYS_MAX && self.across_tags() == AcrossTags::IfFaster;
        if !is_bulk_load || !is_uncontended {
            return false;
        }

        if self.plan.input_memory.is_none() {
            self.plan.input_memory = self.quotas().bodies.try_admit(LOOK_AHEAD_BYTES);
        }
        self.plan.input_memory.is_some()
    }

    fn plan_groups(&mut self, current: &Call, words: &[Bytes], caller: &Caller) {
        let candidates = self.candidates(current, words, caller);
        let groups = pipeline::plan(&candidates, self.across_tags());

        // The number of each candidate's first request.
        let mut numbers = Vec::with_capacity(candidates.len() + 1);
        let mut end = self.replies;
        for candidate in &candidates {
            numbers.push(end);
            end += candidate.unit.requests();
        }
        numbers.push(end);

        let numbered = |group: Group| Group {
            commands: numbers[group.commands.start]..numbers[group.commands.end],
            ..group
        };
        self.plan.groups = groups.into_iter().map(numbered).collect();
        self.plan.end = end;
        self.plan.window = KEYS_MAX.min(2 * self.plan.window);
    }

    /// Returns the next units, up to the first that must run alone.
    fn candidates(&self, current: &Call, words: &[Bytes], caller: &Caller) -> Vec<Candidate> {
        let server = &*self.server;
        let service = server.frontend.service();
        let Some(view) = service.view() else { return Vec::new() };
        let client = Client::new(server, caller);
        let has_segments = view.state.level >= Level::PIPELINED_TRANSACTIONS;

        let exceeds_quota = |unit: &Unit| match unit.operation() {
            Some(operation) => operation.can_add_data() && service.is_over_quota(&operation.key),
            None => {
                let mut uses = unit.calls().flat_map(Call::key_uses);
                unit.writes() && uses.any(|used| service.is_over_quota(used.key))
            }
        };
        let candidate = |unit: Unit| {
            let key = &unit.key;
            let may_group = (has_segments || unit.operation().is_some())
                && client.is_allowed(&unit)
                && !exceeds_quota(&unit)
                && !service.is_failing(key);

            let partition = view.ring.partition_of(key);
            let is_remote = !server.transactions.leads(partition);
            may_group.then_some(Candidate { unit, partition, is_remote })
        };

        let mut candidates = Vec::new();
        let mut batch_writes = 0;
        for candidate in self.peek_units(current, words, usize::MAX).map_while(candidate) {
            batch_writes += candidate.unit.batch_writes_max();
            if batch_writes > self.plan.window {
                break;
            }
            candidates.push(candidate);
        }
        candidates
    }

    fn across_tags(&self) -> AcrossTags {
        let writers = Arc::strong_count(&self.server.pipelining_writers) - 1;

        if !self.server.is_atomic_across_tags() {
            AcrossTags::Never
        } else if writers > QUIET_WRITERS_MAX {
            AcrossTags::IfCheaper
        } else {
            AcrossTags::IfFaster
        }
    }
}
