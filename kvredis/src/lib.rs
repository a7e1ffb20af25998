//! The Redis protocol without a network: requests are parsed, commands become reads and writes of keys, and what came
//! back becomes replies.
//!
//! Invariants:
//! - whatever a client sends takes a bounded amount of memory ([`parser`]);
//! - a command that changes a key does so in one entry of the log, under a condition where it has looked before
//!   ([`operation`]);
//! - commands that take effect together are validated and written in one entry ([`transaction`]);
//! - errors have the words of Redis 7 where Redis has such an error.
//!
//! Who may do what, where a key lives, and how long a client is waited for is decided by `kvnode`.

#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod access;
pub mod call;
mod database;
pub mod glob;
pub mod hash;
pub mod info;
pub mod multi;
mod number;
pub mod operation;
pub mod parser;
pub mod rejection;
pub mod reply;
pub mod script;
pub mod several;
pub mod strings;
mod table;
pub mod transaction;

pub use call::{Call, Combine, Scan, Session};
pub use database::Database;
pub use operation::{Context, Effect, Event, Operation};
pub use parser::{Parser, ParserLimits, ProtocolError, Request};
pub use reply::{Protocol, Reply};
pub use table::{Origin, check, parse};

/// The release of Redis whose replies these are. Clients choose by it what they send.
pub const REDIS_VERSION: &str = "7.0.15";
