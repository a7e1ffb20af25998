//! Stories of `kvctl` as a process, with fake nodes in place of real ones.

#![allow(clippy::unwrap_used)]

#[cfg(feature = "s3")]
mod bucket;
mod compact;
mod confirmation;
mod dev;
mod fake;
mod first_steps;
mod plans;
mod scrub;
mod simulate;
mod single;
mod support;
mod terminal;
mod watching;
mod width;
