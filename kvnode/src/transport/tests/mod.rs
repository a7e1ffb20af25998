//! Tests of frames, bodies and connections. Connections use real sockets.

mod bodies;
mod connections;
mod direct;
mod frames;
mod queues;
mod relays;
mod secure;
pub(crate) mod support;
