//! The size limits of commands.

use crate::level::Level;

/// Size limits for commands. They are checked when a request is parsed, and again when a forwarded
/// command arrives.
pub struct Limits;

impl Limits {
    /// The maximum key length.
    pub const KEY_BYTES_MAX: usize = 4096;
    /// The maximum number of writes in a series, or in a batch with an idempotency key. Log entries
    /// and idempotency records are laid out by it, so it cannot change.
    pub const BATCH_MAX: usize = 1000;
    /// The maximum number of distinct keys that a Redis command reads or writes atomically. See
    /// [`Limits::atomic_keys_max`].
    pub const ATOMIC_KEYS_MAX: usize = 10_000;
    /// The maximum total size of the records that an atomic batch reads.
    pub const BATCH_READ_BYTES_MAX: usize = 16 << 20;
    /// The maximum total size of the values that an atomic batch appends to or touches.
    pub const BATCH_REWRITTEN_BYTES_MAX: usize = 16 << 20;
    /// The maximum content type length.
    pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
    /// The upper bound for the configurable value size limit.
    pub const VALUE_BYTES_CEILING: usize = 16 << 20;

    /// Returns how many keys of one partition every node of a cluster at `level` accepts in an
    /// atomic request.
    #[must_use]
    pub fn atomic_keys_max(level: Level) -> usize {
        if level >= Level::LARGE_ATOMIC_REQUESTS { Self::ATOMIC_KEYS_MAX } else { Self::BATCH_MAX }
    }
}
