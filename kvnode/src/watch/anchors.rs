//! Notices that a cluster has lost writes which a watcher has seen, as after a restore from disk snapshots.

use std::cmp::Reverse;
use std::time::Instant;

use futures_util::future::try_join_all;
use kvcore::outline::{Anchor, AppliedLog};
use placement::PartitionId;

use super::token::{ANCHORS_MAX, Position};
use super::{Scope, Shared, State};
use crate::rpc::error::RequestError;

/// What a node knows of the log of a partition that it follows. Empty below feature level 8.
#[derive(Clone, Debug)]
pub(super) struct Anchored {
    /// The newest entry, and when the node heard of it.
    newest: Option<(Anchor, Instant)>,
    /// The leader's log when it was last asked.
    log: Option<AppliedLog>,
}

impl Anchored {
    pub fn new(log: Option<AppliedLog>) -> Self {
        Self { newest: log.as_ref().map(|log| (log.anchor(), Instant::now())), log }
    }

    /// Records an entry that came with events.
    pub fn advance(&mut self, anchor: Anchor) {
        let newest = self.newest.map(|(newest, _)| newest);
        let newest = newest.filter(|newest| newest.position.index > anchor.position.index);
        self.newest = Some((newest.unwrap_or(anchor), Instant::now()));
    }

    fn confirms(&self, anchor: Anchor) -> bool {
        self.newest.is_some_and(|(newest, _)| newest.implies(anchor))
            || self.log.as_ref().is_some_and(|log| log.includes(anchor))
    }
}

impl State {
    /// The anchors for a token.
    pub(super) fn anchors(&self, scope: Scope) -> Vec<(PartitionId, Anchor)> {
        let newest = |partition| Some((partition, self.feeds.get(&partition)?.anchored.newest?));
        let mut all: Vec<_> = scope.partitions().filter_map(newest).collect();
        all.sort_unstable_by_key(|(_, (_, heard_at))| Reverse(*heard_at));
        all.into_iter()
            .take(ANCHORS_MAX)
            .map(|(partition, (anchor, _))| (partition, anchor))
            .collect()
    }
}

impl Shared {
    /// Whether a partition lacks an entry that this token rests on. The token's partitions must be followed.
    pub(super) async fn has_rolled_back(
        &self,
        token: &Position,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let checks = token.anchors.iter().map(|&(partition, anchor)| async move {
            if self.state().feeds.get(&partition).is_none_or(|it| it.anchored.confirms(anchor)) {
                return Ok::<_, RequestError>(false);
            }
            // The token may be from a node that was ahead of this one. A leader that has just committed a command is not behind.
            let log = self.router.keep_events(partition, deadline).await?.log;
            let is_lost = log.as_ref().is_some_and(|log| !log.includes(anchor));
            if let Some(feed) = self.state().feeds.get_mut(&partition) {
                feed.anchored.log = log;
            }
            Ok(is_lost)
        });
        Ok(try_join_all(checks).await?.contains(&true))
    }
}
