//! The interpreter: its setup, its cache of compiled scripts, and the steps of a run.

use std::collections::HashMap;
use std::time::Instant;

use bytes::Bytes;
use kvredis::Reply;
use kvredis::script::{Ending, ErrorSource, Halt, Host, Interpreter, Script, ScriptId};
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, LuaOptions, StdLib, Table, Value, VmState};

use crate::budget::{self, HOOK_INSTRUCTIONS, Limit, MEMORY_BYTES_MAX};
use crate::failure::{self, SANDBOX_NAME, SCRIPT_NAME, Uncaught};
use crate::missing::Missing;
use crate::{convert, library};

/// The maximum number of cached compiled scripts. Each takes one of mlua's 8,000 references.
pub(crate) const CACHE_SCRIPTS_MAX: usize = 512;
/// The maximum total source size of the cached scripts.
const CACHE_BYTES_MAX: usize = 2 << 20;
/// Garbage beyond this size is collected after a run, so that it does not raise the next run's
/// memory limit.
const GARBAGE_BYTES_MAX: usize = 1 << 20;
/// Exceeds the number of references that the cache and the deepest conversion hold together.
const REFERENCES_RESERVED: usize = 3072;

/// A sandboxed Lua interpreter. Reuse it for many runs; it needs a thread stack of 2 MiB.
pub struct Lua {
    state: mlua::Lua,
    /// The writable table behind the scripts' global variables.
    globals: Table,
    /// The read-only view of `globals`.
    environment: Table,
    /// A table whose first item is the function that executes commands in the current run.
    host_slot: Table,
    xpcall: Function,
    error_handler: Function,
    cache: HashMap<ScriptId, Function>,
    cache_bytes: usize,
    /// The memory in use after the last full collection.
    live_bytes: usize,
    memory_bytes_max: usize,
    deadline: Option<Instant>,
}

/// The interpreter could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot set up the Lua interpreter")]
pub struct SetupError(#[from] mlua::Error);

impl Lua {
    /// Creates an interpreter and its sandbox.
    pub fn new() -> Result<Self, SetupError> {
        let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH;
        let state = mlua::Lua::new_with(libraries, LuaOptions::new())?;
        budget::reset(&state, MEMORY_BYTES_MAX);
        let host_slot = state.create_table_with_capacity(1, 0)?;

        // Grow mlua's reference stack up front, because mlua panics if that fails later, for
        // example at the memory limit. The stack never shrinks.
        let references = (0..REFERENCES_RESERVED).map(|_| state.create_string(""));
        drop(references.collect::<mlua::Result<Vec<_>>>()?);

        let sandbox = state.load(include_str!("sandbox.lua")).set_name(SANDBOX_NAME);
        let (globals, environment) = sandbox.call((library::functions(&state)?, &host_slot))?;

        // The handler must not fail, or Lua would call it again for its own error.
        let raise: Function = state.globals().raw_get("error")?;
        let error_handler = state.create_function(move |lua, error: Value| {
            failure::note_unless_deliberate(lua, &raise);
            lua.set_app_data(Uncaught::new(lua, &error));
            Ok(())
        })?;

        Ok(Self {
            globals,
            environment,
            host_slot,
            xpcall: state.globals().raw_get("xpcall")?,
            error_handler,
            cache: HashMap::new(),
            cache_bytes: 0,
            live_bytes: state.used_memory(),
            memory_bytes_max: MEMORY_BYTES_MAX,
            deadline: None,
            state,
        })
    }

    /// Sets the memory limit of subsequent runs, up to [`MEMORY_BYTES_MAX`].
    pub fn limit_memory(&mut self, bytes: usize) {
        self.memory_bytes_max = bytes.min(MEMORY_BYTES_MAX);
    }

    /// Sets a deadline for subsequent runs, in addition to their own time limit.
    pub fn limit_time(&mut self, deadline: Option<Instant>) {
        self.deadline = deadline;
    }

    fn function(&mut self, script: &Script) -> Result<Function, Reply> {
        if let Some(function) = self.cache.get(&script.id()) {
            return Ok(function.clone());
        }
        let chunk = self.state.load(script.code()).set_name(SCRIPT_NAME).set_mode(ChunkMode::Text);
        let function = chunk.set_environment(self.environment.clone()).into_function();
        let function = function.map_err(|error| {
            let message = failure::message(&error);
            Reply::error(format_args!("Error compiling script (new function): {message}"))
        })?;
        // Compiling takes microseconds, so a full cache is simply emptied.
        if self.cache.len() == CACHE_SCRIPTS_MAX || self.cache_bytes > CACHE_BYTES_MAX {
            self.cache.clear();
            self.cache_bytes = 0;
        }
        self.cache_bytes += script.code().len();
        self.cache.insert(script.id(), function.clone());
        Ok(function)
    }

    /// Resets the limits and settings, and sets the arguments for the next run.
    fn prepare(&self, keys: &[Bytes], arguments: &[Bytes]) -> mlua::Result<()> {
        budget::reset(&self.state, self.memory_bytes_max);
        if let Some(deadline) = self.deadline {
            budget::limit_time(&self.state, deadline);
        }
        library::reset(&self.state);
        // Setting the hook again also restarts its count. Coroutines inherit it.
        let triggers = HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS);
        self.state.set_global_hook(triggers, |lua, _| {
            budget::charge(lua, HOOK_INSTRUCTIONS.into()).map(|()| VmState::Continue)
        })?;
        self.state.set_memory_limit(self.state.used_memory() + self.memory_bytes_max)?;
        self.globals.raw_set("KEYS", convert::strings(&self.state, keys)?)?;
        self.globals.raw_set("ARGV", convert::strings(&self.state, arguments)?)
    }

    fn execute(&self, id: ScriptId, code: &Function, host: &mut Host<'_>) -> mlua::Result<Ending> {
        let mut last_error = None;
        let (is_ok, result): (bool, Value) = self.state.scope(|scope| {
            let call = scope.create_function_mut(|lua, call| {
                library::redis::call(lua, host, &mut last_error, call)
            })?;
            self.host_slot.raw_seti(1, call)?;
            self.xpcall.call((code, &self.error_handler))
        })?;

        if is_ok {
            let protocol = library::redis::protocol(&self.state);
            let reply = convert::to_reply(&self.state, &result, protocol)?;
            // Tables are compared by identity.
            return Ok(self.ending(reply, last_error == Some(result)));
        }

        // Lua does not call the handler if an allocation fails.
        let handled = self.state.remove_app_data().filter(|_| result.is_nil());
        let Uncaught { text, line, is_from_host } =
            handled.unwrap_or_else(|| Uncaught::new(&self.state, &result));
        let line = line.map(|line| format!(":{line}")).unwrap_or_default();
        let error = Reply::Error(format!("{text} script: {id}, on {SCRIPT_NAME}{line}."));
        Ok(self.ending(error, is_from_host))
    }

    fn ending(&self, reply: Reply, is_from_host: bool) -> Ending {
        let source = match Missing::of(&self.state) {
            _ if is_from_host => ErrorSource::Command,
            Missing::Failed => ErrorSource::MissingFunction,
            Missing::Unused | Missing::LookedUp => ErrorSource::Script,
        };
        Ending { reply, source }
    }

    /// Releases the memory that a run or a compilation has left behind.
    fn clean_up(&mut self) -> mlua::Result<()> {
        self.state.set_memory_limit(0)?;
        self.state.remove_app_data::<Uncaught>();
        self.globals.raw_set("KEYS", false)?;
        self.globals.raw_set("ARGV", false)?;
        if self.state.used_memory() > self.live_bytes + GARBAGE_BYTES_MAX {
            // Each collection only halves Lua's string buffer, string table and stack.
            loop {
                let bytes_before = self.state.used_memory();
                self.state.gc_collect()?;
                self.live_bytes = self.state.used_memory();
                if self.live_bytes + GARBAGE_BYTES_MAX / 16 > bytes_before {
                    break;
                }
            }
        }
        Ok(())
    }

    #[cfg(test)]
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.cache.len(), self.state.used_memory())
    }
}

impl Interpreter for Lua {
    fn compile(&mut self, script: &Script) -> Result<(), Reply> {
        let compiled = self.function(script).map(drop);
        self.clean_up().map_err(|error| Reply::error(failure::message(&error)))?;
        compiled
    }

    fn run(
        &mut self,
        script: &Script,
        keys: &[Bytes],
        arguments: &[Bytes],
        host: &mut Host<'_>,
    ) -> Result<Ending, Halt> {
        let reply = match self.function(script) {
            Ok(code) => {
                self.prepare(keys, arguments).and_then(|()| self.execute(script.id(), &code, host))
            }
            Err(reply) => Ok(Ending { reply, source: ErrorSource::Script }),
        };
        let cleaned = self.clean_up();
        if let Some(halt) = budget::take_halt(&self.state) {
            return Err(halt);
        }
        cleaned.and(reply).map_err(|error| match error {
            mlua::Error::MemoryError(_) => Limit::Memory.halt(),
            other => Halt(Reply::error(failure::message(&other))),
        })
    }
}
