//! How nodes speak to each other: frames over TCP, one connection for messages and one for requests
//! from each node to each other one. Snapshot chunks use a third.
//!
//! Invariants
//! * Nothing passes before both ends have said who they are and found that they belong together. Where nodes have
//!   credentials, they have proven it.
//! * From feature level 8, connections to two incarnations of a node are never open at once.
//! * A relayed connection is authenticated and admitted end to end, like a direct one.
//! * Messages and responses that wait for all peers share one memory pool. When a peer has its share, its appends are
//!   dropped and its requests are not read. A request that waits is memory of its caller, and goes with it.
//! * A request reported as not sent was not: no byte of it was handed to the socket.

mod admission;
mod answers;
mod backlog;
pub mod body;
mod calls;
pub mod frame;
mod halves;
mod hello;
mod link;
mod listener;
mod outbox;
mod peers;
mod plain;
mod relay;
mod scan;
mod slots;
mod socket;
mod troubles;

pub use answers::Answerer;
pub use calls::{CallError, NotSent};
pub use hello::{ConnectError, FORGOTTEN_DOMAIN, HelloRefusal};
pub use listener::{Listener, PeerService};
pub use peers::{AddressCallError, Peers};

#[cfg(test)]
pub(crate) mod tests;
