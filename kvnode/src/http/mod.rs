//! The HTTP frontend: parses each request once, calls the [service](crate::service), and formats the result.
//!
//! Each connection hands its requests to the [`HttpServer`]. Requests for one key are recognised by their raw path, and
//! all others by `server::routes`.
//!
//! Invariants:
//! - a key is the bytes that stand in the path, escapes decoded, and nothing else done to them;
//! - a refused or broken request has changed nothing, and its answer says so;
//! - who may not send a request is refused before its body is read;
//! - what the contract has and this version does not is refused, never ignored;
//! - every queue, body, header, wait and connection has a limit.

pub mod admin;
pub mod kv;
pub mod server;

pub use server::app::{App, HttpSecurity};
pub use server::audit::AuditLog;
pub use server::connections::serve;
pub use server::dispatch::HttpServer;

#[cfg(test)]
pub(crate) mod tests;
