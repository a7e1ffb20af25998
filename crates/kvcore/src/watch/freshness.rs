//! Tracks how fresh the feeds are, and whether watchers should move to another node.
//!
//! Silence proves nothing. A feed is only as fresh as the last time for which a leader has
//! confirmed that the feed has every committed event (see `group/read/freshness.rs`).

use std::collections::BTreeSet;
use std::time::Duration;

use placement::PartitionId;

use super::events::LEADER_SEARCHES_MAX;
use super::feed::Feed;
use super::{Feeds, Limits, Scope};
use crate::Time;

/// Number of partition leaders contacted for a new watch that has no recent confirmation.
const CONTACTS: usize = 3;

/// A question that the driver must ask some peers: do they reach the leaders of these partitions?
#[derive(Debug)]
pub struct LeaderSearch {
    pub partitions: Vec<PartitionId>,
    pub timeout: Duration,
}

/// The evidence for one feed's freshness.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence {
    /// The feed has every event that was committed before this time.
    confirmed_at: Option<Time>,
    /// When a replica that is in contact with a leader last responded.
    followed_at: Option<Time>,
    /// The first and last time since `followed_at` that a peer reported a leader.
    reported: Option<(Time, Time)>,
}

impl Evidence {
    pub fn confirm(&mut self, time: Time) {
        self.confirmed_at = self.confirmed_at.max(Some(time));
    }

    pub fn follow(&mut self, now: Time) {
        self.followed_at = Some(now);
        self.reported = None;
    }

    /// Records that a peer can reach the partition's leader.
    pub fn report_leader(&mut self, now: Time, limits: Limits) {
        let current = self.reported.filter(|(_, last)| now.since(*last) < limits.report);
        self.reported = Some((current.map_or(now, |(first, _)| first), now));
    }

    fn is_confirmed_within(&self, time: Duration, now: Time) -> bool {
        self.confirmed_at.is_some_and(|at| now.since(at) < time)
    }

    fn is_lost(&self, now: Time, limits: Limits) -> bool {
        self.followed_at.is_none_or(|at| now.since(at) >= limits.lost)
    }

    /// Whether the partition has had a leader for longer than this node would need to find it.
    fn has_unreachable_leader(&self, now: Time, limits: Limits) -> bool {
        self.reported.is_some_and(|(first, last)| {
            now.since(first) >= limits.lost && now.since(last) < limits.report
        })
    }
}

/// A watcher's freshness once it has received everything before a token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Freshness {
    /// The watcher has every event that was committed before this time.
    pub confirmed_at: Option<Time>,
    /// The partitions whose recent events may be missing, in order.
    pub behind: Vec<PartitionId>,
    /// The partitions in `behind` that have no reachable leader.
    pub unavailable: Vec<PartitionId>,
}

/// The partitions that are behind, as of the last tick.
#[derive(Debug, Default)]
pub(super) struct Behind {
    all: BTreeSet<PartitionId>,
    unavailable: BTreeSet<PartitionId>,
}

impl<E> Feeds<E> {
    /// Updates which partitions are behind, and returns the partitions whose state changed.
    pub(super) fn update_behind(&mut self, now: Time, limits: Limits) -> BTreeSet<PartitionId> {
        let mut behind = Behind::default();
        for (&partition, feed) in self.feeds.iter().filter(|(_, feed)| feed.is_started) {
            if !feed.evidence.is_confirmed_within(limits.behind, now) {
                behind.all.insert(partition);
                behind.unavailable.extend(feed.is_unavailable().then_some(partition));
            }
        }
        let old = std::mem::replace(&mut self.behind, behind);
        &(&old.all ^ &self.behind.all) | &(&old.unavailable ^ &self.behind.unavailable)
    }

    /// Returns the freshness of a watcher at the heads of its feeds.
    pub(super) fn freshness(&self, scope: Scope) -> Freshness {
        let mut freshness = Freshness { confirmed_at: Some(Time::NEVER), ..Freshness::default() };
        for partition in scope.partitions() {
            let feed = self.feeds.get(&partition);
            let confirmed_at = feed.and_then(|feed| feed.evidence.confirmed_at);
            freshness.confirmed_at = freshness.confirmed_at.min(confirmed_at);
            if confirmed_at.is_none() || self.behind.all.contains(&partition) {
                freshness.behind.push(partition);
                freshness
                    .unavailable
                    .extend(feed.filter(|it| it.is_unavailable()).map(|_| partition));
            }
        }
        freshness
    }

    /// Returns an affected partition if watchers of this scope should use another node. That is the
    /// case if this node can follow none of the scope's partitions, or cannot follow a partition
    /// whose leader a peer reaches.
    pub(super) fn cut_off_from(
        &self,
        scope: Scope,
        now: Time,
        limits: Limits,
    ) -> Option<PartitionId> {
        let mut follows_any = false;
        for (&partition, feed) in self.feeds.range(scope.range()) {
            if feed.evidence.has_unreachable_leader(now, limits) {
                return Some(partition);
            }
            follows_any |= !feed.is_started || !feed.evidence.is_lost(now, limits);
        }
        (!follows_any).then_some(scope.first())
    }

    /// Whether any leader in the scope has been in contact recently, or since the request arrived
    /// at `since`. If not, requests renewals to find out.
    pub(super) fn has_contact(
        &mut self,
        scope: Scope,
        since: Time,
        now: Time,
        limits: Limits,
    ) -> bool {
        let is_in_contact = |feed: &Feed<E>| {
            feed.evidence.is_confirmed_within(limits.recent, now)
                || feed.renewal.succeeded_at.is_some_and(|at| at >= since)
        };
        if self.feeds.range(scope.range()).any(|(_, feed)| is_in_contact(feed)) {
            return true;
        }
        let feeds = self.feeds.range_mut(scope.range()).map(|(_, feed)| feed);
        let candidates = feeds.filter(|feed| !feed.is_unavailable() && feed.renewal.failures == 0);
        candidates.take(CONTACTS).for_each(|feed| feed.renew_after(since));
        false
    }

    /// Returns the search that tells an outage from this node being cut off, if one is due. Partitions
    /// for which a peer has already reported a leader come first.
    pub fn due_leader_search(&mut self, now: Time, limits: Limits) -> Option<LeaderSearch> {
        if now < self.next_leader_search {
            return None;
        }

        let mut sample: Vec<_> = self.feeds.iter().filter(|(_, it)| it.is_unavailable()).collect();
        if sample.is_empty() {
            return None;
        }
        sample.sort_by_cached_key(|(_, feed)| (feed.evidence.reported.is_none(), feed.random(now)));
        let partitions = sample.into_iter().take(LEADER_SEARCHES_MAX).map(|(it, _)| *it).collect();

        self.next_leader_search = now + limits.leader_search;
        Some(LeaderSearch { partitions, timeout: limits.leader_search })
    }

    /// Records that peers reach the leaders of these partitions.
    pub fn leaders_found(&mut self, partitions: &[PartitionId], now: Time, limits: Limits) {
        for partition in partitions {
            if let Some(feed) = self.feeds.get_mut(partition).filter(|it| it.is_unavailable()) {
                feed.evidence.report_leader(now, limits);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use placement::NodeId;

    use super::*;

    const BOTH: Scope = Scope { first: 0, count: 2 };
    const FIRST: PartitionId = PartitionId::new(0);
    const SECOND: PartitionId = PartitionId::new(1);

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    fn limits() -> Limits {
        Limits::new(|time| time)
    }

    /// Returns a state with two feeds that were last followed and confirmed at these times.
    fn followed_until(seconds: [u64; 2]) -> Feeds<()> {
        let mut state = Feeds::default();
        for (partition, seconds) in BOTH.partitions().zip(seconds) {
            let mut feed = Feed::new(partition, NodeId::from_u128(1), Time::ZERO);
            feed.is_started = true;
            feed.evidence.follow(at(seconds));
            feed.evidence.confirm(at(seconds));
            state.feeds.insert(partition, feed);
        }
        state
    }

    #[test]
    fn a_partition_without_a_leader_is_named_and_ends_only_its_own_watches() {
        let mut state = followed_until([100, 90]);
        state.feeds.get_mut(&SECOND).unwrap().back_off(Time::ZERO);
        assert_eq!(state.update_behind(at(100), limits()), BTreeSet::from([SECOND]));
        assert_eq!(state.update_behind(at(101), limits()), BTreeSet::new());
        let expected = Freshness {
            confirmed_at: Some(at(90)),
            behind: vec![SECOND],
            unavailable: vec![SECOND],
        };
        assert_eq!(state.freshness(BOTH), expected);
        assert_eq!(state.cut_off_from(BOTH, at(101), limits()), None);
        assert_eq!(state.cut_off_from(Scope::single(SECOND), at(101), limits()), Some(SECOND));
        assert_eq!(state.cut_off_from(BOTH, at(103), limits()), Some(FIRST));
    }

    #[test]
    fn a_leader_that_only_peers_reach_ends_the_watches_while_peers_report_it() {
        let mut state = followed_until([200, 90]);
        let report = |state: &mut Feeds<()>, seconds| {
            state.feeds.get_mut(&SECOND).unwrap().evidence.report_leader(at(seconds), limits());
        };
        report(&mut state, 100);
        assert_eq!(state.cut_off_from(BOTH, at(102), limits()), None, "it may just have recovered");
        report(&mut state, 102);
        assert_eq!(state.cut_off_from(BOTH, at(103), limits()), Some(SECOND));
        assert_eq!(state.cut_off_from(BOTH, at(108), limits()), None);
        report(&mut state, 120);
        assert_eq!(state.cut_off_from(BOTH, at(121), limits()), None);
    }
}
