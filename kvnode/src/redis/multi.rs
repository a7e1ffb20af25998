//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! A command between `MULTI` and `EXEC` is never executed outside the transaction, even after an
//! error.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::partition::Condition;
use kvredis::call::{Control, Session};
use kvredis::multi::{Plan, Queued};
use kvredis::transaction::{KEYS_MAX, Step};
use kvredis::{Call, Database, Reply};

use super::commands::Commands;
use super::errors::{api_error_reply, in_pipeline};
use super::session::require_enabled;
use crate::admission::{Cost, Kind};
use crate::frontend::auth::Permission;
use crate::frontend::reading::BodyError;
use crate::frontend::rejection::body_rejection;
use crate::observability::clients::trace;
use crate::runtime::memory::Permit;

/// An open transaction that holds more than `HELD_BYTES_MAX` for longer than `HOLD_TIMEOUT` is
/// aborted if other requests are waiting for memory.
const HELD_BYTES_MAX: usize = 4 << 10;
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);

/// The transaction state of a connection.
#[derive(Debug, Default)]
pub struct Multi {
    queue: Option<Queue>,
    watched: BTreeMap<Bytes, Condition>,
    /// Whether a `WATCH` has failed. `EXEC` then aborts, because the client may have ignored the
    /// error.
    has_lost_watch: bool,
    /// The memory of the queued commands and the watched keys.
    memory: Option<Permit>,
    bytes: usize,
    /// When the memory first exceeded [`HELD_BYTES_MAX`].
    large_since: Option<Instant>,
}

#[derive(Debug, Default)]
struct Queue {
    commands: Vec<Queued>,
    /// The number of keys that the commands name.
    operations: usize,
    /// The database of the next queued command, which a queued `SELECT` changes.
    database: Database,
    /// Whether a command could not be queued.
    has_failed: bool,
}

impl Multi {
    /// Whether commands are queued instead of executed.
    pub fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// Whether the next `EXEC` depends on a `WATCH`.
    pub fn is_watching(&self) -> bool {
        !self.watched.is_empty() || self.has_lost_watch
    }

    /// Returns the cost of `EXEC`, unless it has nothing to execute.
    pub fn cost(&self) -> Option<Cost> {
        let queue = self.queue.as_ref().filter(|queue| !queue.has_failed)?;
        Some(Cost::new(Kind::Transaction, queue.operations + self.watched.len(), self.bytes))
    }

    /// Returns the transaction's memory if it is large enough for [`Multi::abort_if_contended`] to
    /// reclaim.
    pub fn large_memory(&self) -> Option<&Permit> {
        self.large_since.and(self.memory.as_ref())
    }

    /// Aborts a large transaction after `HOLD_TIMEOUT` if other requests are waiting for memory.
    pub fn abort_if_contended(&mut self) {
        if self.large_since.is_some_and(|since| since.elapsed() >= HOLD_TIMEOUT)
            && self.memory.as_ref().is_some_and(Permit::is_contended)
        {
            self.fail();
            *self = Self { queue: self.queue.take(), has_lost_watch: true, ..Self::default() };
        }
    }

    /// Makes `EXEC` fail, if a transaction is open.
    pub fn fail(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.has_failed = true;
            queue.commands = Vec::new();
            self.watched.clear();
            self.memory = None;
        }
    }
}

impl Commands<'_> {
    /// Queues a request if a transaction is open. Returns `None` if the request must be executed
    /// immediately.
    pub fn queue(&mut self, words: &[Bytes]) -> Option<Reply> {
        let database = self.session.multi.queue.as_ref()?.database;
        // Copy the arguments, which may share the connection's input buffer.
        let words: Vec<Bytes> = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        let call = match self.client.server.parse(&words, database) {
            Ok(Call::Control(Control::Unwatch)) => Ok(Call::Immediate(Reply::OK)),
            Ok(Call::Control(_) | Call::Session(Session::Quit | Session::Reset)) => return None,
            Err(Reply::Error(cause))
                if words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"exec")) =>
            {
                self.session.multi = Multi::default();
                return Some(Reply::Error(cause));
            }
            call => call,
        };
        let queued = self.push(Queued { step: Step { database, words }, call });
        if queued.is_err() {
            self.session.multi.fail();
        }
        Some(queued.map_or_else(in_pipeline, |()| Reply::status("QUEUED")))
    }

    fn push(&mut self, queued: Queued) -> Result<(), Reply> {
        kvredis::check(&queued.step.words)?;
        let mut database = queued.step.database;
        match &queued.call {
            Ok(Call::Keyspace(_)) => {
                return Err(Reply::unsupported("a transaction cannot list or flush a database"));
            }
            Ok(Call::Session(Session::Select(selected))) => {
                database = require_enabled(self.client.server, *selected)?
            }
            Ok(call) => self.client.check(call)?,
            Err(_) => {}
        }
        self.reserve(queued.step.words.iter().map(|word| 128 + word.len()).sum())?;
        if let Some(queue) = self.session.multi.queue.as_mut().filter(|queue| !queue.has_failed) {
            queue.operations += queued.call.as_ref().map_or(0, |call| call.key_uses().len());
            queue.commands.push(queued);
            queue.database = database;
        }
        Ok(())
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Reply> {
        let multi = &mut self.session.multi;
        multi.bytes += bytes;
        if multi.bytes > BATCH_BYTES_MAX {
            return Err(Reply::error(format_args!(
                "the transaction is larger than {BATCH_BYTES_MAX} bytes"
            )));
        }
        if multi.queue.as_ref().is_some_and(|queue| queue.has_failed) {
            return Ok(());
        }

        if multi.bytes > HELD_BYTES_MAX && multi.large_since.is_none() {
            multi.large_since = Some(Instant::now());
        }
        let share = multi.memory.get_or_insert_with(|| self.quotas.bodies.empty_permit());
        let may_grow =
            multi.large_since.is_none() || !self.client.server.frontend.is_request_buffer_scarce();
        match may_grow && share.overdraw_to(multi.bytes) {
            true => Ok(()),
            false => Err(api_error_reply(body_rejection(BodyError::Overloaded))),
        }
    }

    /// Executes a command that controls a transaction.
    pub async fn control(&mut self, control: Control) -> Result<Reply, Reply> {
        let multi = &mut self.session.multi;
        let database = self.session.database;
        match (control, multi.is_open()) {
            (Control::Multi, true) => return Err(Reply::error("MULTI calls can not be nested")),
            (Control::Watch(_), true) => {
                return Err(Reply::error("WATCH inside MULTI is not allowed"));
            }
            (Control::Exec, false) => return Err(Reply::error("EXEC without MULTI")),
            (Control::Discard, false) => return Err(Reply::error("DISCARD without MULTI")),
            (Control::Multi, false) => multi.queue = Some(Queue { database, ..Queue::default() }),
            (Control::Discard, true) | (Control::Unwatch, _) => *multi = Multi::default(),
            (Control::Watch(keys), false) => {
                let watched = self.watch(keys).await;
                watched.inspect_err(|_| self.session.multi.has_lost_watch = true)?;
            }
            (Control::Exec, true) => return self.exec().await,
        }
        Ok(Reply::OK)
    }

    async fn watch(&mut self, keys: Vec<Bytes>) -> Result<(), Reply> {
        self.client.require(keys.iter().map(|key| Permission::Read(key)))?;

        let watched = &self.session.multi.watched;
        let new: BTreeSet<_> = keys.into_iter().filter(|key| !watched.contains_key(key)).collect();
        if watched.len() + new.len() > KEYS_MAX {
            return Err(Reply::error(format_args!("at most {KEYS_MAX} keys can be watched")));
        }
        self.reserve(new.iter().map(|key| 64 + key.len()).sum())?;

        let heads = self.client.read_heads(new.into_iter().collect()).await?;
        for (key, head) in heads {
            let key = Bytes::copy_from_slice(&key);
            self.session.multi.watched.insert(key, Condition::unchanged_since(head));
        }
        Ok(())
    }

    async fn exec(&mut self) -> Result<Reply, Reply> {
        let Multi { queue, watched, has_lost_watch, memory: _memory, .. } =
            mem::take(&mut self.session.multi);
        let Some(Queue { mut commands, has_failed: false, .. }) = queue else {
            return Err(Reply::Error(
                "EXECABORT Transaction discarded because of previous errors.".to_owned(),
            ));
        };

        trace::update(|trace| trace.operations = Some(commands.len()));
        if let Some(Queued { call: Ok(first), .. }) = commands.first() {
            super::connection::finished::trace_key(first);
        }

        if has_lost_watch {
            return Ok(Reply::NullArray);
        }
        for Queued { step, call } in &mut commands {
            if let Ok(parsed) = call
                && let Err(error) = self.client.resolve(parsed, step).await
            {
                *call = Err(error);
            }
        }
        self.client.admit(commands.iter().filter_map(|queued| queued.call.as_ref().ok()))?;
        let cross_tag = self.client.server.options.cross_tag;
        let Plan { parts, scope, slots, .. } =
            Plan::new(commands, watched.into_iter().collect(), cross_tag)?;
        let Some(mut replies) = self.client.run_all(parts, scope).await? else {
            return Ok(Reply::NullArray);
        };
        let mut results = Vec::with_capacity(slots.len());
        for slot in slots {
            results.push(match slot.resolve(&mut replies) {
                Ok(reply) => reply,
                Err(call) => self.execute_keyless(call).await.unwrap_or_else(in_pipeline),
            });
        }
        Ok(Reply::Array(results))
    }
}
