//! The HTTP frontend: parses each request once, calls the [service](crate::service), and formats the response.
//!
//! Each connection passes its requests to the [`HttpServer`]. Single-key requests are recognised by their raw path, and
//! all others by `server::routes`.
//!
//! Invariants:
//! - a key is the percent-decoded bytes of the path, with no other normalisation;
//! - a rejected or malformed request has changed nothing, and its response says so;
//! - an unauthorised request is rejected before its body is read;
//! - a part of the API that this version does not support is rejected, never ignored;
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
