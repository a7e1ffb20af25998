//! The state of one followed partition. All retry and backoff state is per feed, so a failure
//! affects only its own partition.

use std::time::Duration;

use placement::{NodeId, PartitionId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Limits;
use super::anchors::{AnchorState, Verdict};
use super::events::{EventCursor, Retention};
use super::freshness::Evidence;
use crate::log_summary::Anchor;
use crate::{LogIndex, Time, Version};

/// Spreads the renewals of 4,096 partitions over half a minute.
const RENEW_SPACING: Duration = Duration::from_millis(8);
/// Kept short, because writes between a partition's recovery and the next renewal may not be
/// recorded as events.
const POLL_DELAY_MAX: Duration = Duration::from_millis(400);
const RENEW_DELAY_MAX: Duration = Duration::from_secs(5);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);

/// A followed partition.
#[derive(Debug)]
pub(super) struct Feed<E> {
    partition: PartitionId,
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
    pub unwatched_since: Option<Time>,
    pub poll: Poll,
    pub renewal: Renewal<E>,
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
    failures: u32,
    retry_at: Time,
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
pub(super) struct Renewal<E> {
    /// When the request in progress began.
    pub running_since: Option<Time>,
    /// When the last successful request began.
    pub succeeded_at: Option<Time>,
    /// Why the last request failed.
    pub error: Option<E>,
    pub failures: u32,
    /// Whether a watcher of only this partition is waiting. The renewal then does not queue behind
    /// others.
    pub is_urgent: bool,
    due_at: Time,
}

impl<E> Feed<E> {
    pub fn new(partition: PartitionId, local: NodeId, now: Time) -> Self {
        Self {
            partition,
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
                failures: 0,
                retry_at: now,
            },
            renewal: Renewal {
                running_since: None,
                succeeded_at: None,
                error: None,
                failures: 0,
                is_urgent: false,
                due_at: now,
            },
        }
    }

    /// Whether no reachable replica is in contact with a leader.
    pub fn is_unavailable(&self) -> bool {
        self.poll.failures > 0
    }

    /// Whether a leader has confirmed event retention, and the partition is not known to be
    /// unavailable.
    pub fn is_available(&self) -> bool {
        self.renewal.succeeded_at.is_some() && !self.is_unavailable()
    }

    /// Returns the cursor for the events after a version.
    pub fn cursor(&self, after: Version, seen: LogIndex) -> EventCursor {
        EventCursor { partition: self.partition, after, kept_since: self.kept_since, seen }
    }

    pub fn is_poll_due(&self, now: Time) -> bool {
        self.is_started && self.poll.request.is_none() && self.poll.retry_at <= now
    }

    /// Records a response from a replica that is in contact with a leader.
    pub fn poll_succeeded(&mut self, node: NodeId, now: Time) {
        if self.is_unavailable() && self.renewal.failures > 0 {
            self.renewal.due_at = now;
        }
        if let Some(request) = self.poll.end_request() {
            assert!(request.id >= self.poll.last_success, "the IDs of polls increase");
            self.poll.last_success = request.id;
            self.poll.needs_all_keys = request.is_outdated;
        }
        self.origin = node;
        self.poll.failed.clear();
        self.poll.failures = 0;
        self.evidence.follow(now);
    }

    /// Delays the next poll after every replica has failed.
    pub fn back_off(&mut self, now: Time) {
        self.poll.retry_at = self.retry_time(self.poll.failures, POLL_DELAY_MAX, now);
        self.poll.failures = self.poll.failures.saturating_add(1);
        self.poll.failed.clear();
    }

    /// Whether to renew retention now. An unavailable partition is not renewed, because polls
    /// detect its recovery more cheaply.
    pub fn is_renewal_due(&self, now: Time) -> bool {
        self.renewal.running_since.is_none()
            && self.renewal.due_at <= now
            && self.unwatched_since.is_none()
            && !self.is_unavailable()
    }

    /// Records that the leader has confirmed the renewal in progress.
    pub fn renewed(&mut self, retention: Retention, leader: NodeId, now: Time, limits: Limits) {
        let requested_at = self.renewal.running_since.take().expect("a renewal is in progress");
        if !std::mem::replace(&mut self.is_started, true) {
            self.through = retention.since;
            self.kept_since = retention.since;
            self.origin = leader;
            self.evidence.confirm(requested_at);
            self.evidence.follow(now);
        }
        self.kept_after = self.kept_after.max(retention.after);
        self.anchors.set_log(retention.log, now);

        self.renewal = Renewal {
            running_since: None,
            succeeded_at: Some(requested_at),
            error: None,
            failures: 0,
            is_urgent: false,
            due_at: now + limits.renew_interval + RENEW_SPACING * self.partition.get(),
        };
    }

    /// Records that the renewal in progress has failed, and schedules a retry.
    pub fn renewal_failed(&mut self, error: E, now: Time) {
        self.renewal.due_at = self.retry_time(self.renewal.failures, RENEW_DELAY_MAX, now);
        self.renewal.failures = self.renewal.failures.saturating_add(1);
        self.renewal.running_since = None;
        self.renewal.error = Some(error);
    }

    /// Returns the end of a delay that doubles with each earlier failure, less a jitter of up to half.
    fn retry_time(&self, failures: u32, delay_max: Duration, now: Time) -> Time {
        let delay = RETRY_DELAY_MIN.saturating_mul(2u32.saturating_pow(failures)).min(delay_max);
        let jitter = delay / 2 / u32::from(u16::MAX) * u32::from(self.random(now) as u16);
        now + (delay - jitter)
    }

    /// Returns a number that differs from feed to feed, and from time to time.
    pub fn random(&self, now: Time) -> u64 {
        xxh3_64_with_seed(&now.as_nanos().to_le_bytes(), self.partition.get().into())
    }

    /// Starts the feed of an unavailable partition at the newest version that a replica has
    /// reported, or at 0.
    ///
    /// Every later write has a higher version. If such a write is applied before the partition
    /// retains events, the replicas report a gap, and the watchers are notified that events were
    /// lost.
    pub fn start_unavailable(&mut self, newest: Option<(Version, NodeId)>, now: Time) {
        (self.through, self.origin) = newest.unwrap_or((Version(0), self.origin));
        self.is_started = true;
        self.back_off(now);
    }

    /// Checks the anchor of a token that arrived at `since`, and requests the leader's log if
    /// needed.
    pub fn check_anchor(&mut self, anchor: Anchor, since: Time) -> Verdict {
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
    pub fn renew_after(&mut self, since: Time) {
        if self.renewal.failures == 0 {
            self.renewal.due_at = self.renewal.due_at.min(since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HUNG: NodeId = NodeId::from_u128(1);

    fn send(feed: &mut Feed<()>, id: u64, is_long: bool) {
        let has_all_keys = feed.poll.needs_all_keys;
        feed.poll.request =
            Some(PollRequest { id, node: HUNG, is_long, has_all_keys, is_outdated: false });
    }

    #[test]
    fn an_abandoned_poll_counts_as_a_failure_unless_a_later_one_has_succeeded() {
        let mut feed = Feed::new(PartitionId::new(0), HUNG, Time::ZERO);
        send(&mut feed, 1, true);
        feed.poll.add_prefix();
        send(&mut feed, 2, false);

        feed.poll.note_failure(1, HUNG);
        assert!(feed.poll.failed == [HUNG] && feed.poll.request.is_none());

        send(&mut feed, 3, false);
        feed.poll_succeeded(HUNG, Time::ZERO);
        feed.poll.note_failure(2, HUNG);
        assert_eq!(feed.poll.failed, []);
    }

    #[test]
    fn prefixes_that_arrive_faster_than_responses_abandon_only_two_polls() {
        let mut feed = Feed::new(PartitionId::new(0), HUNG, Time::ZERO);
        for (id, is_long) in [(1, true), (2, false)] {
            send(&mut feed, id, is_long);
            feed.poll.add_prefix();
            assert!(feed.poll.request.is_none());
        }

        for id in 3..6 {
            send(&mut feed, id, false);
            feed.poll.add_prefix();
            assert!(feed.poll.request.is_some());
            feed.poll_succeeded(HUNG, Time::ZERO);
        }

        send(&mut feed, 6, false);
        feed.poll_succeeded(HUNG, Time::ZERO);
        assert!(!feed.poll.needs_all_keys && !feed.poll.needs_refresh);
    }
}
