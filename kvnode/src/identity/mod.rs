//! Who this node is, and which incarnation of each peer it admits.

pub mod admission;
mod fenced;
pub mod local;
