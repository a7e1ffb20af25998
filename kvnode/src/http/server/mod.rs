//! The layers that every HTTP request passes through: connections, dispatch, authorization, bodies
//! and error responses.

pub mod app;
pub mod audit;
mod authorization;
mod basic_auth;
pub(crate) mod body;
mod caching;
mod connection;
mod cors;
mod cross_site;
pub mod dispatch;
pub(crate) mod extract;
mod first_line;
mod framing;
mod history;
mod http2;
pub mod listener;
mod offload;
mod over_limit;
pub(super) mod overload;
pub mod problem;
pub(crate) mod raw_values;
mod read_buffer;
mod request_memory;
pub(crate) mod responses;
mod routes;
mod slow;
mod slow_readers;
pub(crate) mod stamps;
mod stream_limits;
pub(crate) mod values;
pub(crate) mod watchdog;
