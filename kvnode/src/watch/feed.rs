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
    pub request: Option<PollRequest>,
    /// Whether a new prefix waits for the response to a later request.
    pub needs_refresh: bool,
    /// Whether new prefixes arrive faster than responses. The next request then asks for all keys, so
    /// that it need not be abandoned.
    pub needs_all_keys: bool,
    /// The ID of the last request that has succeeded.
    last_success: u64,
    /// The nodes that have failed in this pass over the replicas.
    pub failed: Vec<NodeId>,
    /// Counts the consecutive passes in which all replicas failed.
    backoff: Backoff,
    retry_at: Instant,
}

/// A poll in progress. IDs increase.
#[derive(Clone, Copy, Debug)]
pub(super) struct PollRequest {
    pub id: u64,
    pub node: NodeId,
    /// Whether the node responds only when it has events.
    pub is_long: bool,
    pub has_all_keys: bool,
    /// Whether a prefix was added after the request was sent.
    pub is_outdated: bool,
}

impl Poll {
    /// Abandons the request in progress, unless its response will cover a new prefix soon.
    pub fn add_prefix(&mut self) {
        self.needs_refresh = true;
        match &mut self.request {
            Some(request) if request.has_all_keys && !request.is_long => request.is_outdated = true,
            Some(request) => {
                self.needs_all_keys |= !request.is_long;
                self.request = None;
            }
            None => {}
        }
    }

    /// Records that a node has not served a request, even if the request was abandoned.
    pub fn note_failure(&mut self, id: u64, node: NodeId) {
        let is_current = self.request.is_some_and(|request| request.id == id);
        if !is_current && id < self.last_success {
            return;
        }

        if is_current {
            self.end_request();
        }
        self.request.take_if(|request| request.node == node);
        if !self.failed.contains(&node) {
            self.failed.push(node);
        }
    }

    fn end_request(&mut self) -> Option<PollRequest> {
        let request = self.request.take()?;
        self.needs_refresh = request.is_outdated;
        Some(request)
    }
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
                needs_all_keys: false,
                last_success: 0,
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
        if let Some(request) = self.poll.end_request() {
            self.poll.last_success = request.id;
            self.poll.needs_all_keys = request.is_outdated;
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

#[cfg(test)]
mod tests {
    use super::*;

    const HUNG: NodeId = NodeId::from_u128(1);

    fn send(feed: &mut Feed, id: u64, is_long: bool) {
        let has_all_keys = feed.poll.needs_all_keys;
        feed.poll.request =
            Some(PollRequest { id, node: HUNG, is_long, has_all_keys, is_outdated: false });
    }

    #[test]
    fn an_abandoned_poll_counts_as_a_failure_unless_a_later_one_has_succeeded() {
        let mut feed = Feed::new(HUNG, Instant::now());
        send(&mut feed, 1, true);
        feed.poll.add_prefix();
        send(&mut feed, 2, false);

        feed.poll.note_failure(1, HUNG);
        assert!(feed.poll.failed == [HUNG] && feed.poll.request.is_none());

        send(&mut feed, 3, false);
        feed.poll_succeeded(HUNG, Instant::now());
        feed.poll.note_failure(2, HUNG);
        assert_eq!(feed.poll.failed, []);
    }

    #[test]
    fn prefixes_that_arrive_faster_than_responses_abandon_only_two_polls() {
        let mut feed = Feed::new(HUNG, Instant::now());
        for (id, is_long) in [(1, true), (2, false)] {
            send(&mut feed, id, is_long);
            feed.poll.add_prefix();
            assert!(feed.poll.request.is_none());
        }

        for id in 3..6 {
            send(&mut feed, id, false);
            feed.poll.add_prefix();
            assert!(feed.poll.request.is_some());
            feed.poll_succeeded(HUNG, Instant::now());
        }

        send(&mut feed, 6, false);
        feed.poll_succeeded(HUNG, Instant::now());
        assert!(!feed.poll.needs_all_keys && !feed.poll.needs_refresh);
    }
}
