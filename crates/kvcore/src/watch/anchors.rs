//! Detects that the cluster has lost writes that a watcher has already seen, for example after a
//! restore from disk snapshots.

use std::cmp::Reverse;

use placement::PartitionId;

use super::token::ANCHORS_MAX;
use super::{Feeds, Scope};
use crate::Time;
use crate::log_summary::{Anchor, AppliedLog};

/// The known log entries of a followed partition.
#[derive(Debug, Default)]
pub(super) struct AnchorState {
    /// The newest known entry, and when this node learned of it.
    newest: Option<(Anchor, Time)>,
    /// The leader's log at the last renewal.
    log: Option<AppliedLog>,
}

/// Whether a partition's log contains an anchor's entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Confirmed,
    Lost,
    /// The leader has not responded yet.
    Unknown,
}

impl AnchorState {
    /// Records the leader's log.
    pub fn set_log(&mut self, log: Option<AppliedLog>, now: Time) {
        if self.newest.is_none() {
            self.newest = log.as_ref().map(|log| (log.anchor(), now));
        }
        self.log = log;
    }

    /// Records an anchor that arrived with events.
    pub fn advance(&mut self, anchor: Anchor, now: Time) {
        let newest = self.newest.map(|(newest, _)| newest);
        let newest = newest.filter(|newest| newest.position.index > anchor.position.index);
        self.newest = Some((newest.unwrap_or(anchor), now));
    }

    /// Checks an anchor. Only a log that was read after the anchor arrived can prove that the entry
    /// is lost.
    pub fn check(&self, anchor: Anchor, is_log_current: bool) -> Verdict {
        let is_confirmed = self.newest.is_some_and(|(newest, _)| newest.implies(anchor))
            || self.log.as_ref().map_or(is_log_current, |log| log.includes(anchor));
        match (is_confirmed, is_log_current) {
            (true, _) => Verdict::Confirmed,
            (false, true) => Verdict::Lost,
            (false, false) => Verdict::Unknown,
        }
    }
}

impl<E> Feeds<E> {
    /// Returns the anchors for a token, newest first.
    pub(super) fn anchors(&self, scope: Scope) -> Vec<(PartitionId, Anchor)> {
        let newest = |partition| Some((partition, self.feeds.get(&partition)?.anchors.newest?));
        let mut all: Vec<_> = scope.partitions().filter_map(newest).collect();
        all.sort_unstable_by_key(|(_, (_, learned_at))| Reverse(*learned_at));
        all.into_iter()
            .take(ANCHORS_MAX)
            .map(|(partition, (anchor, _))| (partition, anchor))
            .collect()
    }

    /// Removes the confirmed anchors of a token that arrived at `since`. Returns whether any
    /// anchor's entry is lost.
    pub(super) fn check_anchors(
        &mut self,
        anchors: &mut Vec<(PartitionId, Anchor)>,
        since: Time,
    ) -> bool {
        let mut is_lost = false;
        anchors.retain(|(partition, anchor)| {
            let feed = self.feeds.get_mut(partition);
            let verdict = feed.map_or(Verdict::Unknown, |feed| feed.check_anchor(*anchor, since));
            is_lost |= verdict == Verdict::Lost;
            verdict != Verdict::Confirmed
        });
        is_lost
    }
}
