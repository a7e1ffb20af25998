//! The Redis protocol without I/O: parses requests, translates commands into reads and writes of
//! keys, and builds replies from the results.
//!
//! Invariants:
//! - any client input takes a bounded amount of memory ([`parser`]);
//! - a command changes a key in one log entry, which is conditional if the command has read the key
//!   first ([`operation`]);
//! - commands that take effect atomically are validated and written together ([`transaction`]);
//! - error messages match those of Redis 7 wherever Redis has an equivalent error.
//!
//! Authorization, routing and client timeouts belong to `kvnode`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod call;
mod database;
mod failure;
pub mod glob;
pub mod hash;
pub mod info;
pub mod multi;
pub mod multi_key;
mod multi_set;
mod number;
pub mod operation;
pub mod parser;
pub mod pipeline;
pub mod rejection;
pub mod reply;
pub mod script;
pub mod strings;
mod table;
pub mod transaction;

pub use call::{Call, Combine, Scan, Session};
pub use database::Database;
pub use failure::{Failure, FailureKind};
pub use operation::{Context, Effect, Event, Operation};
pub use parser::{Parser, ParserLimits, ProtocolError, Request};
pub use reply::{Protocol, Reply};
pub use table::{Origin, check, parse};

/// The Redis version whose replies are emulated. Clients use it to choose which commands to send.
pub const REDIS_VERSION: &str = "7.0.15";
