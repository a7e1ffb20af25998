//! The Redis frontend: Redis clients read and write the same keys as HTTP clients.
//!
//! `kvredis` parses requests and defines what their commands do to which keys. This module has the connections, and
//! calls the [service](crate::service). Tokens and quotas are checked in [`crate::frontend`].
//!
//! Invariants:
//! - the commands of a connection run in order, as in Redis: no client sees a later command's effect first;
//! - a write is retried only if it has certainly not taken effect;
//! - an unknown outcome returns an error and keeps the connection open, because clients resend after a disconnect.

mod connection;
mod cursors;
mod errors;
mod keys;
mod serve;
mod session;
mod slots;

pub use serve::serve;
