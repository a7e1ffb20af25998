//! The request and the response of a client that waits for a lock.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockWait {
    pub key: Bytes,
    /// How long the client has waited before this request.
    pub waited_ms: u64,
    pub length_ms: u32,
}

/// Whether a waiter should try to take the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Turn {
    Immediate,
    AfterWaiting,
    NotYet,
}

impl LockWait {
    /// Routers and clients take a longer silence for a hung node.
    pub const LENGTH_MS_MAX: u32 = 500;
}
