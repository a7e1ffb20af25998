//! Looks ahead in a connection's input for [groups](kvredis::pipeline) of commands.
//!
//! The commands stay unparsed in the input, so a connection that waits holds no memory for them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kvredis::Operation;
use kvredis::pipeline::{self, AcrossTags, Candidate, Group};
use kvredis::transaction::KEYS_MAX;
use retry::Backoff;

use super::Connection;
use super::input::READ_BYTES_MAX;
use crate::admission::Ticket;
use crate::frontend::auth::Caller;
use crate::redis::keys::Keys;
use crate::redis::pipeline::Pipeline;
use crate::replica::sizes::check_key;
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
    pub(super) fn next_group(&mut self, current: &Operation, caller: &Caller) -> Option<Group> {
        let is_ordered = self.server.options.pipeline == Pipeline::Ordered;
        if !is_ordered || self.input.is_empty() || self.session.multi.is_open() {
            return None;
        }

        if current.writes() && self.plan.writer.is_none() {
            self.plan.writer = Some(Arc::clone(&self.server.pipelining_writers));
        }
        if self.replies >= self.plan.end && self.should_plan(current) {
            self.fill_input(READ_BYTES_MAX);
            if self.reserve_look_ahead(current) {
                self.fill_input(LOOK_AHEAD_BYTES);
            }
            self.plan_groups(current, caller);
        }
        self.plan.take_group(self.replies)
    }

    fn should_plan(&self, current: &Operation) -> bool {
        let is_slow = self.server.frontend.service().views().with(|view| {
            view.is_some_and(|view| {
                let is_remote =
                    || !self.server.transactions.leads(view.ring.partition_of(&current.key));
                current.writes() || is_remote()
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
    fn reserve_look_ahead(&mut self, current: &Operation) -> bool {
        let is_bulk_load = current.writes() && self.input.len() >= READ_BYTES_MAX / 2;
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

    fn plan_groups(&mut self, current: &Operation, caller: &Caller) {
        let candidates = self.candidates(current, caller);
        let groups = pipeline::plan(&candidates, self.across_tags());

        let first = self.replies;
        let numbered = |group: Group| Group {
            commands: first + group.commands.start..first + group.commands.end,
            ..group
        };
        self.plan.groups = groups.into_iter().map(numbered).collect();
        self.plan.end = first + candidates.len();
        self.plan.window = KEYS_MAX.min(2 * self.plan.window);
    }

    /// Returns the next commands, up to the first that must run alone.
    fn candidates(&self, current: &Operation, caller: &Caller) -> Vec<Candidate> {
        let server = &*self.server;
        let service = server.frontend.service();
        let Some(view) = service.view() else { return Vec::new() };
        let keys = Keys::new(&server.frontend, caller, Ticket::NONE);

        let candidate = |operation: Operation| {
            let key = &operation.key;
            let may_group = check_key(key).is_ok()
                && keys.require_operation(&operation).is_ok()
                && service.may_group(key)
                && !service.is_failing(key);

            let partition = view.ring.partition_of(key);
            let is_remote = !server.transactions.leads(partition);
            may_group.then_some(Candidate { operation, partition, is_remote })
        };

        let later = std::iter::once_with(|| self.peek_commands()).flatten();
        let operations =
            std::iter::once(current.clone()).chain(later.map(|(operation, _)| operation));

        let mut candidates = Vec::new();
        let mut batch_writes = 0;
        for candidate in operations.map_while(candidate) {
            batch_writes += candidate.operation.batch_writes_max();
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
