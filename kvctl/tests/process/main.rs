//! Tests of `kvctl` as a process. Most use fake nodes.

#![allow(clippy::unwrap_used)]

#[cfg(feature = "s3")]
mod bucket;
mod compact;
mod confirmation;
mod dev;
mod fake;
mod first_steps;
mod plans;
mod quick_start;
mod scrub;
mod simulate;
mod single;
mod support;
mod terminal;
mod watching;
mod width;
