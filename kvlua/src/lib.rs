//! The sandboxed Lua 5.1 interpreter behind `EVAL`, with the libraries and conversions of Redis 7.
//!
//! Invariants:
//! - a script reaches nothing outside the interpreter except through its host;
//! - all tables that outlive a run are read-only, so no run can influence a later one (`sandbox.lua`);
//! - every run is bounded in instructions, time, memory and stack, also inside library functions, and cannot catch
//!   the error of an exceeded limit.
//!
//! Which commands a script may call, and when its writes take effect, is decided by the host.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod budget;
mod convert;
mod failure;
mod interpreter;
mod library;
mod value;

pub use budget::{
    DURATION_MAX, INSTRUCTIONS_MAX, MEMORY_BYTES_MAX, REPLY_BYTES_MAX, REPLY_DEPTH_MAX,
    is_memory_limit,
};
pub use interpreter::{Lua, SetupError};

#[cfg(test)]
mod tests;
