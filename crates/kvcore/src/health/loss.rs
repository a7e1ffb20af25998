//! Compares the packet loss of a node's links.
//!
//! The figures come from TCP. Heartbeats are too few to tell a loss of 5% from one of 1%.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The number of samples, one per second, that a verdict is based on.
const WINDOW: usize = 30;
/// A single outage causes retransmissions in fewer seconds than this.
const LOSSY_SECONDS_MIN: u8 = 6;
/// A smaller loss is normal on a congested link.
const LOSS_MIN: f64 = 0.02;
/// A lossy link loses this many times the share that other links lose, by this many standard deviations.
const OUTLIER_FACTOR: f64 = 3.0;
/// With fewer segments, a link may show no loss by chance.
const CONCLUSIVE_SEGMENTS: u32 = 300;

/// Counts of TCP segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segments {
    pub sent: u32,
    pub lost: u32,
}

/// The recent segments on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkLoss {
    segments: Segments,
    lossy_seconds: u8,
}

/// The latest samples of the segments that this node has sent to one peer.
#[derive(Debug, Default)]
pub(super) struct LossWindow(VecDeque<Segments>);

impl Segments {
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            sent: self.sent.saturating_add(other.sent),
            lost: self.lost.saturating_add(other.lost),
        }
    }
}

impl LossWindow {
    pub fn record(&mut self, segments: Segments) {
        self.0.truncate(WINDOW - 1);
        self.0.push_front(segments);
    }

    pub fn total(&self) -> LinkLoss {
        LinkLoss {
            segments: self.0.iter().copied().fold(Segments::default(), Segments::plus),
            lossy_seconds: self.0.iter().filter(|sample| sample.lost > 0).count() as u8,
        }
    }
}

impl LinkLoss {
    /// Adds the other direction of the link, or another link.
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            segments: self.segments.plus(other.segments),
            lossy_seconds: self.lossy_seconds.max(other.lossy_seconds),
        }
    }

    pub(super) fn share(self) -> f64 {
        f64::from(self.segments.lost) / f64::from(self.segments.sent.max(1))
    }

    pub(super) fn is_conclusive(self) -> bool {
        self.segments.sent >= CONCLUSIVE_SEGMENTS
    }

    pub(super) fn is_lossy(self) -> bool {
        self.lossy_seconds >= LOSSY_SECONDS_MIN && self.share() >= LOSS_MIN
    }

    /// Returns whether this link loses clearly more than `others`, by a two-proportion z-test.
    pub(super) fn exceeds(self, others: Self) -> bool {
        let inverse_counts =
            1.0 / f64::from(self.segments.sent) + 1.0 / f64::from(others.segments.sent);
        let deviation = (self.plus(others).share() * inverse_counts).sqrt();

        self.share() >= OUTLIER_FACTOR * others.share()
            && self.share() - others.share() >= OUTLIER_FACTOR * deviation
    }
}
