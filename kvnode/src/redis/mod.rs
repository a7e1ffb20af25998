//! The Redis face of a node: clients of Redis read and write the same keys as those of HTTP.
//!
//! `kvredis` reads requests and says what their commands do to which keys; here are the connections, and the way to the
//! [service](crate::service). Who may do what, and what one client may use, is decided by the code that HTTP has.
//!
//! Invariants:
//! - the commands of a connection are executed one after another, as in Redis: others never see a later one first;
//! - a write is sent again only if it has not taken effect for certain;
//! - an unknown outcome is an error and not a closed connection, after which clients repeat what they sent.

mod connection;
mod cursors;
mod errors;
mod keys;
mod serve;
mod session;
mod slots;

pub use serve::serve;
