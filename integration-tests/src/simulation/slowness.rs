//! Slow nodes.

/// The delays that a node adds to the profile's, in nanoseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Slowness {
    pub sync: u64,
    /// For each message to or from the node.
    pub link: u64,
    /// For each prefetch and each digest.
    pub read: u64,
}
