//! The Redis frontend: Redis clients read and write the same keys as HTTP clients.
//!
//! `kvredis` parses requests and defines the semantics of commands. This module manages the
//! connections and calls the [service](crate::service). Tokens and quotas are checked in
//! [`crate::frontend`].
//!
//! Invariants:
//! - the commands of a connection run in order, as in Redis, unless [`Pipeline::Parallel`] is set;
//! - no error makes a client resend a pipeline that has partly taken effect;
//! - if a pipeline ends early, each of its commands still gets a reply, as long as the client keeps
//!   reading;
//! - a write that has waited through a [stall](kvcore::stall) is rejected, and its connection stays
//!   open;
//! - a write is retried only if it has definitely not taken effect;
//! - an unknown outcome returns an error and keeps the connection open, because clients resend
//!   after a disconnect.

mod backlog;
mod client;
mod commands;
mod connection;
mod cursors;
mod errors;
mod group;
mod keys;
mod keyspace;
mod multi;
mod multi_key;
mod pipeline;
mod serve;
mod session;
mod socket;
mod transactions;
mod unexecuted;

pub use pipeline::Pipeline;
pub use serve::{RedisOptions, RedisServer, serve};
