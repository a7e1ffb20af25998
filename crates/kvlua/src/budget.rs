//! The limits of a run, and the accounting that enforces them.
//!
//! A halt is sticky: once it is recorded, every later check fails, so a halted script cannot
//! resume.

use std::time::{Duration, Instant};

use kvredis::Reply;
use kvredis::script::Halt;
use mlua::{AppDataRefMut, Error, Lua, Result};

/// The maximum number of Lua instructions in a run. Work in library functions is converted to
/// instructions.
pub const INSTRUCTIONS_MAX: u64 = 20_000_000;
/// The maximum duration of a run, including its commands. This is a backstop for slow instructions.
pub const DURATION_MAX: Duration = Duration::from_secs(2);
/// The maximum memory that a run may add to the interpreter, including uncollected garbage.
pub const MEMORY_BYTES_MAX: usize = 64 << 20;
/// The maximum nesting depth of tables in a reply.
pub const REPLY_DEPTH_MAX: usize = 128;
/// The maximum size of a reply, and of the result of `cjson.encode` or `cmsgpack.pack`.
pub const REPLY_BYTES_MAX: usize = 16 << 20;

/// The number of instructions between limit checks. It is small because one instruction can compare
/// two huge strings.
pub(crate) const HOOK_INSTRUCTIONS: u32 = 16;

/// A limit that halts a script.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Limit {
    Instructions,
    Time,
    Memory,
    ReplyDepth,
    ReplySize,
}

impl Limit {
    pub(crate) fn halt(self) -> Halt {
        let limit = match self {
            Self::Instructions => format!("instruction limit of {INSTRUCTIONS_MAX}"),
            Self::Time => format!("time limit of {} seconds", DURATION_MAX.as_secs()),
            Self::Memory => format!("memory limit of {} MiB", MEMORY_BYTES_MAX >> 20),
            Self::ReplySize => format!("reply size limit of {} MiB", REPLY_BYTES_MAX >> 20),
            // Redis has this limit too, and clients match its text.
            Self::ReplyDepth => return Halt(Reply::error("reached lua stack limit")),
        };
        Halt(Reply::error(format_args!("script exceeded the {limit}")))
    }

    /// Halts the run, and returns the error that unwinds it.
    pub(crate) fn exceeded(self, lua: &Lua) -> Error {
        halt(lua, self.halt())
    }
}

struct ScriptBudget {
    instructions: u64,
    deadline: Instant,
    memory_bytes_max: usize,
    halt: Option<Halt>,
}

/// Starts a run with a full budget.
pub(crate) fn reset(lua: &Lua, memory_bytes_max: usize) {
    let deadline = Instant::now() + DURATION_MAX;
    lua.set_app_data(ScriptBudget { instructions: 0, deadline, memory_bytes_max, halt: None });
}

/// Lowers the current run's deadline to `deadline`, if that is earlier.
pub(crate) fn limit_time(lua: &Lua, deadline: Instant) {
    let mut budget = budget(lua);
    budget.deadline = budget.deadline.min(deadline);
}

/// Returns the memory limit of the current run. Library functions apply it to the buffers that they
/// allocate outside Lua.
pub(crate) fn memory_bytes_max(lua: &Lua) -> usize {
    budget(lua).memory_bytes_max
}

/// Whether a run was halted by its memory limit.
#[must_use]
pub fn is_memory_limit(halt: &Halt) -> bool {
    *halt == Limit::Memory.halt()
}

/// Counts instructions. Fails if the run is halted or has exceeded a limit.
pub(crate) fn charge(lua: &Lua, instructions: u64) -> Result<()> {
    let mut budget = budget(lua);
    budget.instructions += instructions;
    if budget.halt.is_none() {
        if budget.instructions > INSTRUCTIONS_MAX {
            budget.halt = Some(Limit::Instructions.halt());
        } else if Instant::now() > budget.deadline {
            budget.halt = Some(Limit::Time.halt());
        } else {
            return Ok(());
        }
    }
    Err(unwind())
}

/// Halts the run, and returns the error that unwinds it. The first reason is kept.
pub(crate) fn halt(lua: &Lua, halt: Halt) -> Error {
    budget(lua).halt.get_or_insert(halt);
    unwind()
}

/// Takes the reason that the run was halted, if any.
pub(crate) fn take_halt(lua: &Lua) -> Option<Halt> {
    budget(lua).halt.take()
}

/// Accounts for work in Rust, where the instruction hook does not fire.
pub(crate) struct Meter<'a> {
    pub(crate) lua: &'a Lua,
    steps: usize,
}

impl<'a> Meter<'a> {
    const STEPS_PER_INSTRUCTION: usize = 16;
    const STEPS_PER_CHECK: usize = 4096;

    pub(crate) fn new(lua: &'a Lua) -> Self {
        Self { lua, steps: 0 }
    }

    /// Counts steps, each about as expensive as examining one byte.
    #[inline]
    pub(crate) fn steps(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps < Self::STEPS_PER_CHECK {
            return Ok(());
        }
        charge(self.lua, (std::mem::take(&mut self.steps) / Self::STEPS_PER_INSTRUCTION) as u64)
    }

    /// Counts the conversion of one value.
    pub(crate) fn value(&mut self) -> Result<()> {
        self.steps(2 * Self::STEPS_PER_INSTRUCTION)
    }
}

fn budget(lua: &Lua) -> AppDataRefMut<'_, ScriptBudget> {
    lua.app_data_mut().expect("the budget is set before any Lua code runs")
}

fn unwind() -> Error {
    Error::runtime("the script is halted")
}
