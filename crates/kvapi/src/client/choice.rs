//! Chooses the node for an attempt.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use tokio::time::Instant;

use super::activity::Refusal;
use super::call::{Call, Effect, Target};
use super::health::{NodeHealth, PROBE_PAUSE, URGENT_PROBE_PAUSE};
use super::pool::NodePool;
use super::{Client, ClientError, RouteTable, Routing};
use crate::kv::Health;

/// The node chosen for an attempt.
pub(super) struct Choice {
    pub pool: Arc<NodePool>,
    /// Whether the node must reject the call instead of forwarding it (`KV-Route: direct`).
    pub is_direct: bool,
}

impl Client {
    /// Returns the best node that is not `avoided`. A silent node is chosen only if no node is
    /// responsive, because waiting for it would use up the call's time.
    pub(super) fn choose(
        &self,
        call: &Call,
        routes: Option<&RouteTable>,
        avoided: &[Arc<str>],
        now: Instant,
    ) -> Result<Option<Choice>, ClientError> {
        let mut unhealthy = Vec::new();
        let mut has_responsive = false;
        for (address, is_direct) in self.candidates(call, routes) {
            let choice = Choice { pool: self.shared.pools.get(address)?, is_direct };
            match (choice.pool.health(now), avoided.contains(&choice.pool.authority)) {
                (NodeHealth::Responsive, false) => {
                    for (_, Choice { pool, .. }) in unhealthy {
                        pool.probe_after(PROBE_PAUSE);
                    }
                    return Ok(Some(choice));
                }
                (health, true) => has_responsive |= health == NodeHealth::Responsive,
                (health, false) => unhealthy.push((health, choice)),
            }
        }

        if has_responsive {
            let silent = unhealthy.extract_if(.., |(health, _)| *health == NodeHealth::Silent);
            for (_, choice) in silent {
                choice.pool.probe_after(URGENT_PROBE_PAUSE);
            }
        }

        // Among silent nodes, prefer the node that has responded last.
        let rank = |(health, choice): &(NodeHealth, Choice)| {
            (*health, std::cmp::Reverse(choice.pool.activity.state().progressed_at))
        };
        Ok(unhealthy.into_iter().min_by_key(rank).map(|(_, choice)| choice))
    }

    /// Returns whether the call may go to any replica.
    pub(super) fn is_spread(&self, call: &Call) -> bool {
        self.shared.options.routing == Routing::Spread && call.effect == Effect::Read
    }

    /// A load balancer that has only lost one of its nodes is not dead.
    fn are_endpoints_dead(&self) -> bool {
        let is_dead = |pool: Arc<NodePool>| {
            pool.health(Instant::now()) != NodeHealth::Responsive
                && pool.activity.state().refusal != Some(Refusal::BehindProxy)
        };
        let mut addresses = self.shared.endpoints.iter().map(|it| &**it.authority());
        addresses.all(|address| self.shared.pools.get(address).is_ok_and(is_dead))
    }

    /// Returns the addresses in the order of preference, each with its [`Choice::is_direct`].
    fn candidates<'a>(
        &'a self,
        call: &'a Call,
        routes: Option<&'a RouteTable>,
    ) -> impl Iterator<Item = (&'a str, bool)> {
        let (only, hash) = match &call.target {
            Target::Node(address) => (Some(&**address), None),
            Target::Key(hash) => (None, Some(*hash)),
            Target::Any => (None, None),
        };
        let nodes = routes.map_or(&[][..], RouteTable::nodes);
        let uses_ring = self.shared.options.routing != Routing::Any;
        let ring = routes.zip(hash).filter(|_| uses_ring);

        let owners = ring.into_iter().flat_map(move |(routes, hash)| {
            let partition = routes.ring().partition_bits().partition_of(hash);
            let spread = self.is_spread(call).then(|| routes.live_owners(partition).collect());
            let spread = shuffled(spread.unwrap_or_default()).map(|index| (index, false));
            let leader_first = routes.leader(partition).into_iter().chain(routes.owners(partition));
            spread.chain(leader_first.map(|index| (index, true)))
        });

        let others = only.is_none().then_some(&self.shared.endpoints).into_iter().flat_map(
            move |endpoints| {
                let is_down = |address: &&str| {
                    nodes
                        .iter()
                        .any(|node| node.health == Health::Down && node.client_address == *address)
                };
                let (down, up) = endpoints.iter().map(|it| &**it.authority()).partition(is_down);
                let known =
                    nodes.iter().take_while(move |_| uses_ring || self.are_endpoints_dead());
                shuffled(up).chain(shuffled(down)).chain(known.map(|node| &*node.client_address))
            },
        );

        let owners = owners.map(|(index, is_direct)| (&*nodes[index].client_address, is_direct));
        owners.chain(only.into_iter().chain(others).map(|address| (address, false)))
    }
}

fn shuffled<T>(mut items: Vec<T>) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || {
        let random = (items.len() > 1).then(|| RandomState::new().hash_one(()) as usize);
        Some(items.swap_remove(random.unwrap_or(0).checked_rem(items.len())?))
    })
}
