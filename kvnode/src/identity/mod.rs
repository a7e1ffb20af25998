//! This node's identity, and the admitted incarnation of each peer.

pub mod admission;
mod fenced;
pub mod local;
mod returns;
