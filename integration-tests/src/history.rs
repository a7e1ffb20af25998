//! The history of client operations: calls and their outcomes, with call and return times.
//!
//! Values are unique numbers, so an observed value identifies its write.

use std::time::Instant;

use serde::{Deserialize, Serialize};

/// A client's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Call {
    /// Read the key.
    Get,
    /// Write this value.
    Put(u64),
    /// Write this value with a TTL.
    PutFor { value: u64, ttl_ms: u32 },
    /// Write this value if the key is absent.
    Create(u64),
    /// Write this value if the key has this version.
    Swap { version: u64, value: u64 },
    /// Delete the key.
    Delete,
    /// Delete the key if it has this version.
    DeleteIf(u64),
}

impl Call {
    /// Returns the value that the call writes, if any.
    pub fn value(self) -> Option<u64> {
        match self {
            Self::Put(value)
            | Self::PutFor { value, ttl_ms: _ }
            | Self::Create(value)
            | Self::Swap { version: _, value } => Some(value),
            Self::Get | Self::Delete | Self::DeleteIf(_) => None,
        }
    }

    pub fn is_write(self) -> bool {
        self != Self::Get
    }
}

/// The result of a call, as the client observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Outcome {
    /// The key has this value and version.
    Found { value: u64, version: u64 },
    /// The key has this value. The response has no version.
    Holds(u64),
    /// The key is absent.
    Absent,
    /// The value was written and has this version.
    Written(u64),
    /// The value was written. The response has no version.
    Stored,
    /// The key was deleted.
    Deleted,
    /// The condition failed. The key has this version, or is absent if `None`.
    Refused(Option<u64>),
    /// Nothing was written, because the key exists.
    Exists,
    /// The call did not take effect, and never will.
    NotApplied,
    /// The call may have taken effect, or may still do so. Also used for a read without a response.
    Unknown,
}

/// One call with its outcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Operation {
    pub client: u32,
    /// The index of the node that received the call.
    pub node: usize,
    pub key: String,
    pub call: Call,
    pub outcome: Outcome,
    /// Call time, in nanoseconds since the start of the run.
    pub called: i64,
    /// Return time, on the same clock.
    pub returned: i64,
}

/// The monotonic clock of one run.
#[derive(Clone, Copy, Debug)]
pub struct RunClock {
    started: Instant,
}

impl RunClock {
    pub fn start() -> Self {
        Self { started: Instant::now() }
    }

    /// Returns the nanoseconds since the start.
    pub fn now(&self) -> i64 {
        i64::try_from(self.started.elapsed().as_nanos()).unwrap_or(i64::MAX)
    }
}
