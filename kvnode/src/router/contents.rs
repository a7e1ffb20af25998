//! Whole partitions for backups: what is asked for, and what the parts of the node hand on.

use bytes::Bytes;
use kvcore::{LogIndex, Version};
use placement::PartitionId;
use tokio::sync::mpsc::Receiver;

/// How a partition is to be read.
#[derive(Clone, Copy, Debug)]
pub struct ContentsWanted {
    /// The partition.
    pub partition: PartitionId,
    /// Whether the leader is asked first how far it is, so that everything committed is in.
    pub is_newest: bool,
    /// Whether only the number of records and their digest are wanted.
    pub is_digest: bool,
    /// Records that expire before this time are left out, in unix milliseconds.
    pub alive_at_ms: u64,
    /// Bytes that are read in a second, at most.
    pub bytes_per_second: u64,
}

/// A partition as it was at one applied index.
#[derive(Debug)]
pub struct Contents {
    /// The index.
    pub index: LogIndex,
    /// The last version given out.
    pub version: Version,
    /// What time it was for the partition, in unix milliseconds.
    pub clock_ms: u64,
    /// Its records as `backup` encodes them. They end with their digest, unless reading failed.
    pub pieces: Receiver<Bytes>,
}
