//! The state of one followed partition. All retry and backoff state is per feed, so a failure
//! affects only its own partition.

use std::time::{Duration, Instant};

use kvcore::log_summary::Anchor;
use kvcore::{LogIndex, Time, Version};
use placement::{NodeId, PartitionId};
use retry::Backoff;

use super::anchors::{AnchorState, Verdict};
use super::freshness::Evidence;
use crate::rpc::error::RequestError;
use crate::rpc::events::{EventCursor, Retention};
use crate::runtime::clock;

/// How often event retention is renewed. Retention lasts 15 minutes.
const RENEW_INTERVAL: Duration = Duration::from_secs(210);
/// Spreads the renewals of 4,096 partitions over half a minute.
const RENEW_SPACING: Duration = Duration::from_millis(8);
/// Kept short, because writes between a partition's recovery and the next renewal may not be
/// recorded as events.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(400));
const RENEW_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));

/// A followed partition.
#[derive(Debug)]
pub(super) struct Feed {
    /// Whether `through` is set. Watchers register only with started feeds.
    pub is_started: bool,
    /// The head of the feed: all events up to this version have been passed to the watchers.
    pub through: Version,
    /// Log entries up to this index contain no events after `through`.
    pub seen: LogIndex,
    /// The version at which replicas apply the retention command. 0 if the feed started without a
    /// leader.
    kept_since: Version,
    /// Positions before this version have expired.
    pub kept_after: Version,
    /// The node that last served the partition. Earlier events and values are read from it.
    pub origin: NodeId,
    pub anchors: AnchorState,
    pub evidence: Evidence,
    /// When the last watcher left.
    pub unwatched_since: Option<Instant>,
    pub poll: Poll,
    pub renewal: Renewal,
}

/// The state of polling a partition for events.
#[derive(Debug)]
pub(super) struct Poll {
    /// The ID of the request in progress.
    pub request: Option<u64>,
    /// Whether a new prefix waits for the next response.
    pub needs_refresh: bool,
    /// The nodes that have failed in this pass over the replicas.
    pub failed: Vec<NodeId>,
    /// Counts the consecutive passes in which all replicas failed.
    backoff: Backoff,
    retry_at: Instant,
}

/// The state of renewing a partition's event retention.
#[derive(Debug)]
pub(super) struct Renewal {
    /// When the request in progress began.
    pub running_since: Option<Instant>,
    /// When the last successful request began.
    pub succeeded_at: Option<Instant>,
    /// Why the last request failed.
    pub error: Option<RequestError>,
    pub backoff: Backoff,
    /// Whether a watcher of only this partition is waiting. The renewal then does not queue behind
    /// others.
    pub is_urgent: bool,
    due_at: Instant,
}

impl Feed {
    pub fn new(local: NodeId, now: Instant) -> Self {
        Self {
            is_started: false,
            through: Version(0),
            seen: LogIndex(0),
            kept_since: Version(0),
            kept_after: Version(0),
            origin: local,
            anchors: AnchorState::default(),
            evidence: Evidence::default(),
            unwatched_since: None,
            poll: Poll {
                request: None,
                needs_refresh: false,
                failed: Vec::new(),
                backoff: POLL_BACKOFF,
                retry_at: now,
            },
            renewal: Renewal {
                running_since: None,
                succeeded_at: None,
                error: None,
                backoff: RENEW_BACKOFF,
                is_urgent: false,
                due_at: now,
            },
        }
    }

    /// Whether no reachable replica is in contact with a leader.
    pub fn is_unavailable(&self) -> bool {
        self.poll.backoff.failures() > 0
    }

    /// Whether a leader has confirmed event retention, and the partition is not known to be
    /// unavailable.
    pub fn is_available(&self) -> bool {
        self.renewal.succeeded_at.is_some() && !self.is_unavailable()
    }

    /// Returns the cursor for the events after a version.
    pub fn cursor(&self, partition: PartitionId, after: Version, seen: LogIndex) -> EventCursor {
        EventCursor { partition, after, kept_since: self.kept_since, seen }
    }

    pub fn is_poll_due(&self, now: Instant) -> bool {
        self.is_started && self.poll.request.is_none() && self.poll.retry_at <= now
    }

    /// Records a response from a replica that is in contact with a leader.
    pub fn poll_succeeded(&mut self, node: NodeId, now: Instant) {
        if self.is_unavailable() && self.renewal.backoff.failures() > 0 {
            self.renewal.due_at = now;
        }
        self.origin = node;
        self.poll.failed.clear();
        self.poll.backoff.reset();
        self.evidence.follow(clock::now());
    }

    /// Delays the next poll after every replica has failed.
    pub fn back_off(&mut self, now: Instant) {
        self.poll.retry_at = now + self.poll.backoff.next_delay();
        self.poll.failed.clear();
    }

    /// Whether to renew retention now. An unavailable partition is not renewed, because polls
    /// detect its recovery more cheaply.
    pub fn is_renewal_due(&self, now: Instant) -> bool {
        self.renewal.running_since.is_none()
            && self.renewal.due_at <= now
            && self.unwatched_since.is_none()
            && !self.is_unavailable()
    }

    /// Records that the leader has confirmed the renewal that was sent at `requested_at`.
    pub fn renewed(
        &mut self,
        partition: PartitionId,
        retention: Retention,
        leader: NodeId,
        requested_at: Time,
    ) {
        let now = Instant::now();
        if !std::mem::replace(&mut self.is_started, true) {
            (self.through, self.kept_since, self.origin) =
                (retention.since, retention.since, leader);
            self.evidence.confirm(requested_at);
            self.evidence.follow(clock::now());
        }
        self.kept_after = self.kept_after.max(retention.after);
        self.anchors.set_log(retention.log);
        let renewal = &mut self.renewal;
        renewal.succeeded_at = renewal.running_since.take();
        (renewal.error, renewal.backoff, renewal.is_urgent) = (None, RENEW_BACKOFF, false);
        renewal.due_at = now + RENEW_INTERVAL + RENEW_SPACING * partition.get();
    }

    /// Records that the renewal in progress has failed, and schedules a retry.
    pub fn renewal_failed(&mut self, error: RequestError, now: Instant) {
        let renewal = &mut self.renewal;
        renewal.due_at = now + renewal.backoff.next_delay();
        (renewal.running_since, renewal.error) = (None, Some(error));
    }

    /// Starts the feed of an unavailable partition at the newest version that a replica has
    /// reported, or at 0.
    ///
    /// Every later write has a higher version. If such a write is applied before the partition
    /// retains events, the replicas report a gap, and the watchers are notified that history was
    /// lost.
    pub fn start_unavailable(&mut self, newest: Option<(Version, NodeId)>, now: Instant) {
        (self.through, self.origin) = newest.unwrap_or((Version(0), self.origin));
        self.is_started = true;
        self.back_off(now);
    }

    /// Checks the anchor of a token that arrived at `since`, and requests the leader's log if
    /// needed.
    pub fn check_anchor(&mut self, anchor: Anchor, since: Instant) -> Verdict {
        // The token may come from a node that was ahead of this node. A leader that has committed a
        // renewal since the token arrived cannot be behind it.
        let is_log_current = self.renewal.succeeded_at.is_some_and(|at| at >= since);
        let verdict = self.anchors.check(anchor, is_log_current);
        if verdict == Verdict::Unknown {
            self.renew_after(since);
        }
        verdict
    }

    /// Requests a renewal that begins after `since`, unless the last renewal has failed.
    pub fn renew_after(&mut self, since: Instant) {
        if self.renewal.backoff.failures() == 0 {
            self.renewal.due_at = self.renewal.due_at.min(since);
        }
    }
}
