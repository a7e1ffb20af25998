//! When each token was last used on this node, and how often. Nothing is stored, so a restart forgets it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use kvcore::cluster::{AccessTokenId, ClusterState};
use parking_lot::Mutex;
use placement::NodeId;
use serde::{Deserialize, Serialize};

/// A rate is the mean of one to two such periods.
const PERIOD: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct TokenMeters {
    started: Instant,
    meters: ArcSwap<BTreeMap<AccessTokenId, Arc<Meter>>>,
    /// When the previous period and the current period began.
    periods: Mutex<[Instant; 2]>,
    nodes: Mutex<Nodes>,
}

#[derive(Debug, Default)]
struct Nodes {
    present: BTreeSet<NodeId>,
    last_departure: Option<Instant>,
}

#[derive(Debug, Default)]
struct Meter {
    /// Milliseconds since the start.
    used_at: AtomicU64,
    requests: AtomicU64,
    previous_requests: AtomicU64,
}

/// One node's report. It has ages instead of times, so the node's clock does not matter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUses {
    /// The time since this node started, or since another node left and took its records along.
    pub observed: Duration,
    /// The time that [`TokenUse::requests`] covers.
    pub window: Duration,
    pub tokens: BTreeMap<AccessTokenId, TokenUse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    pub idle: Duration,
    pub requests: u64,
}

impl Default for TokenMeters {
    fn default() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            meters: ArcSwap::default(),
            periods: Mutex::new([now; 2]),
            nodes: Mutex::default(),
        }
    }
}

impl TokenMeters {
    /// Records a use of a token. An open watch is a use without requests.
    pub fn note(&self, token: Option<AccessTokenId>, requests: usize) {
        let Some(id) = token else { return };

        let mut meters = self.meters.load();
        if !meters.contains_key(&id) {
            self.update(|meters| {
                meters.entry(id).or_default();
            });
            meters = self.meters.load();
        }

        if let Some(meter) = meters.get(&id) {
            meter.used_at.store(self.started.elapsed().as_millis() as u64, Relaxed);
            meter.requests.fetch_add(requests as u64, Relaxed);
        }
    }

    /// Notices the nodes that have left the cluster since the last call.
    pub fn note_nodes(&self, state: &ClusterState) {
        let registered = state.nodes.keys().copied();
        let present: BTreeSet<_> = registered.filter(|node| !state.is_evicted(*node)).collect();

        let mut nodes = self.nodes.lock();
        if !nodes.present.is_subset(&present) {
            nodes.last_departure = Some(Instant::now());
        }
        nodes.present = present;
    }

    /// Starts a new period if that is due, and forgets the revoked tokens.
    pub fn tick(&self, now: Instant, exists: impl Fn(AccessTokenId) -> bool) {
        let mut periods = self.periods.lock();
        let [_, current] = *periods;
        if now < current + PERIOD {
            return;
        }

        *periods = [current, now];
        self.update(|meters| {
            meters.retain(|id, meter| exists(*id) || meter.requests.load(Relaxed) > 0)
        });
        for meter in self.meters.load().values() {
            meter.previous_requests.store(meter.requests.swap(0, Relaxed), Relaxed);
        }
    }

    #[must_use]
    pub fn report(&self) -> TokenUses {
        let [previous, _] = *self.periods.lock();
        let uptime = self.started.elapsed();
        let observed = self.nodes.lock().last_departure.map_or(uptime, |at| at.elapsed());

        let describe = |meter: &Meter| TokenUse {
            idle: uptime.saturating_sub(Duration::from_millis(meter.used_at.load(Relaxed))),
            requests: meter.requests.load(Relaxed) + meter.previous_requests.load(Relaxed),
        };
        let tokens = self.meters.load().iter().map(|(id, meter)| (*id, describe(meter))).collect();
        TokenUses { observed, window: previous.elapsed(), tokens }
    }

    fn update(&self, change: impl Fn(&mut BTreeMap<AccessTokenId, Arc<Meter>>)) {
        self.meters.rcu(|meters| {
            let mut meters = BTreeMap::clone(meters);
            change(&mut meters);
            meters
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_token_keeps_its_last_use_until_it_is_revoked() {
        let meters = TokenMeters::default();
        let id = AccessTokenId(7);
        meters.note(Some(id), 3);

        let requests_after = |periods: u32, exists| {
            meters.tick(Instant::now() + periods * PERIOD, |_| exists);
            meters.report().tokens.get(&id).map(|token| token.requests)
        };
        assert_eq!(requests_after(1, true), Some(3));
        assert_eq!(requests_after(2, true), Some(0));
        assert_eq!(requests_after(3, false), None);
    }
}
