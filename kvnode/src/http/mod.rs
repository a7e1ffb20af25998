//! The HTTP face of a node: parses requests once, asks the [service](crate::service), and says what came back.
//!
//! A connection ([`serve`]) hands each request to [`app::Face`]. Calls on keys ([`keys`]) are told by the raw path;
//! the [`routes`] has all others. Errors become problems in [`problem`] alone.
//!
//! Invariants:
//! - a key is the bytes that stand in the path, escapes decoded, and nothing else done to them;
//! - a refused or broken request has changed nothing, and its answer says so;
//! - who may not send a request is refused before its body is read;
//! - what the contract has and this version does not is refused, never ignored;
//! - every queue, body, header, wait and connection has a limit ([`limits`]).

mod access;
mod admin;
pub(crate) mod answers;
pub mod app;
mod audit;
mod batch;
pub(crate) mod body;
mod claims;
mod compaction;
mod contents;
mod extract;
mod first_line;
mod history;
mod hot_keys;
mod key_params;
mod keys;
pub mod limits;
mod places;
mod plans;
mod probes;
pub mod problem;
mod quotas;
mod rate_limits;
mod read_turns;
mod recovery;
mod ring;
mod routes;
mod scan;
mod scrub;
pub mod serve;
mod site;
mod slow;
mod tokens;
mod ui;
mod upkeep;
mod values;
mod watch;
mod watchdog;
mod writes;

pub(crate) use access::{Caller, Need};
pub use app::{App, Face, HttpSecurity};
pub use audit::AuditLog;
pub use limits::HttpLimits;
pub(crate) use quotas::{ConnectionQuotas, Quota, Quotas, Share};
pub use serve::serve;
pub(crate) use writes::require_level;

#[cfg(test)]
pub(crate) mod tests;
