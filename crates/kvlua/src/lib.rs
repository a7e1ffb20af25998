//! The sandboxed Lua 5.1 interpreter behind `EVAL`, with the libraries and conversions of Redis 7.
//!
//! Invariants:
//! - a script can access nothing outside the interpreter except through its host;
//! - all tables that outlive a run are read-only, so no run can influence a later run
//!   (`sandbox.lua`);
//! - every run is bounded in instructions, time, memory and stack, including inside library
//!   functions, and a script cannot catch the error for an exceeded limit.
//!
//! The host decides which commands a script may call, and when its writes take effect.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod budget;
mod convert;
mod failure;
mod interpreter;
mod library;
mod missing;
mod value;

pub use budget::{
    DURATION_MAX, INSTRUCTIONS_MAX, MEMORY_BYTES_MAX, REPLY_BYTES_MAX, REPLY_DEPTH_MAX,
    is_memory_limit,
};
pub use interpreter::{Lua, SetupError};

#[cfg(test)]
mod tests;
