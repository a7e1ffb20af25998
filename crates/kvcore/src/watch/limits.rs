//! The times that a driver sets for its feeds.

use std::time::Duration;

/// Timeouts and thresholds. All but `renew_interval` are scaled with the election timeout.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// How often event retention is renewed. A node asks for 15 minutes of it.
    pub renew_interval: Duration,
    /// If a node's response is this late, the poll fails over to another replica.
    pub grace: Duration,
    /// The timeout of the first renewal attempts. It is short, so that a new watch detects an
    /// unavailable partition quickly.
    pub(super) quick_renewal: Duration,
    /// The interval and timeout for querying peers about the leaders of unavailable partitions.
    pub(super) leader_search: Duration,

    /// A new watch needs a confirmation more recent than this, or a response from a leader.
    pub(super) recent: Duration,
    /// A feed whose confirmation is older than this is behind. Longer than an election.
    pub(super) behind: Duration,
    /// A feed is lost when no current replica has responded for this long.
    pub(super) lost: Duration,
    /// How long a peer's report of a leader stays valid.
    pub(super) report: Duration,
}

impl Limits {
    pub fn new(scaled: impl Fn(Duration) -> Duration) -> Self {
        Self {
            renew_interval: Duration::from_secs(210),
            grace: scaled(Duration::from_millis(300)),
            quick_renewal: scaled(Duration::from_secs(1)),
            leader_search: scaled(Duration::from_secs(1)),
            recent: scaled(Duration::from_millis(1200)),
            behind: scaled(Duration::from_secs(5)),
            lost: scaled(Duration::from_secs(3)),
            report: scaled(Duration::from_secs(6)),
        }
    }
}
