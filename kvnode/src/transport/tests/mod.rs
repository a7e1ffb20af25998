//! Frames, bodies and connections, over real sockets where there are any.

mod bodies;
mod connections;
mod frames;
mod queues;
mod relays;
mod secure;
pub(crate) mod support;
