//! The HTTP frontend: parses each request once, calls the [service](crate::service), and formats
//! the response.
//!
//! `server::connections` accepts connections and passes their requests to the [`HttpServer`], which
//! authenticates the caller. Single-key requests, such as a put, are recognized by their raw path
//! and handled in `kv::keys`. All other requests go through `server::routes`.
//!
//! Invariants:
//! - a key is the percent-decoded bytes of the path, with no other normalization;
//! - a rejected or malformed request has had no effect, and its response reports that;
//! - an unauthorized request is rejected before its body is read;
//! - a part of the API that this version does not support is rejected, never ignored;
//! - every queue, body, header, wait and connection has a limit.

pub mod admin;
pub mod kv;
pub mod server;

pub use server::app::{App, HttpSecurity};
pub use server::audit::AuditLog;
pub use server::dispatch::HttpServer;
pub use server::listener::serve;

#[cfg(test)]
pub(crate) mod tests;
