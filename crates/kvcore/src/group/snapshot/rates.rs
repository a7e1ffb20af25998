//! Measures how fast a transfer advances, and how fast writes lengthen the log meanwhile.

use std::time::Duration;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use crate::time::Time;

/// A transfer that the partition's writes outpace. Rates are in bytes per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outpaced {
    /// The receiver's node.
    pub node: NodeId,
    /// Whether the receiver is a voter, so that the partition lacks a replica meanwhile.
    pub is_voter: bool,
    pub write_rate: u64,
    pub transfer_rate: u64,
    /// Whether a disk had no space for the log that the transfer needed.
    pub is_disk_short: bool,
}

/// The smoothed rate of a growing count of bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rate {
    /// The count and the time at the start of the current window.
    window: (u64, Time),
    /// `None` until the first window has ended.
    bytes_per_second: Option<u64>,
}

impl Rate {
    pub fn starting_at(count: u64, now: Time) -> Self {
        Self { window: (count, now), bytes_per_second: None }
    }

    pub fn get(self) -> Option<u64> {
        self.bytes_per_second
    }

    /// Ends the current window if it has lasted for `window`. It counts as much as all earlier ones.
    pub fn update(&mut self, count: u64, window: Duration, now: Time) {
        let (count_before, since) = self.window;
        let length = now.since(since);
        if length < window || length.is_zero() {
            return;
        }

        let bytes = u128::from(count.saturating_sub(count_before));
        let latest = u64::try_from(bytes * 1_000_000_000 / length.as_nanos()).unwrap_or(u64::MAX);
        self.bytes_per_second = Some(self.bytes_per_second.unwrap_or(latest).midpoint(latest));
        self.window = (count, now);
    }
}
