//! Detects evicted nodes that a service manager keeps restarting.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvcore::cluster::ClusterState;
use kvcore::identity::Incarnation;
use placement::{NodeId, NodeName};

/// Starts count as repeated within this time. Kubernetes pauses for up to five minutes between restarts.
const WINDOW: Duration = Duration::from_secs(15 * 60);

/// The last start of each evicted node that has connected recently.
#[derive(Debug, Default)]
pub(super) struct Returns(BTreeMap<NodeId, Start>);

#[derive(Debug)]
struct Start {
    incarnation: Incarnation,
    seen_at: Instant,
    is_repeated: bool,
}

impl Returns {
    /// Records a connection of an evicted node.
    pub fn record(&mut self, node: NodeId, incarnation: Incarnation, now: Instant) {
        self.0.retain(|_, start| now.duration_since(start.seen_at) < WINDOW);

        let last = self.0.get(&node);
        let is_repeated = last.is_some_and(|it| it.is_repeated || it.incarnation != incarnation);
        self.0.insert(node, Start { incarnation, seen_at: now, is_repeated });
    }

    /// Describes the nodes that keep returning, unless a new node has taken over the name.
    pub fn alarm(&self, state: &ClusterState, now: Instant) -> Option<String> {
        let has_successor = |name: &NodeName| {
            let named = state.node_named(name).map(|record| record.registration.id);
            named.is_some_and(|node| !state.is_evicted(node) && !state.is_down(node))
        };
        let is_returning =
            |start: &Start| start.is_repeated && now.duration_since(start.seen_at) < WINDOW;

        let returning = self.0.iter().filter(|(_, start)| is_returning(start));
        let names = returning.filter_map(|(node, _)| Some(&state.departed.get(node)?.name));
        let names: Vec<&str> =
            names.filter(|it| !has_successor(it)).map(NodeName::as_str).collect();

        (!names.is_empty()).then(|| {
            format!(
                "{} keeps restarting after its eviction: start it with --rejoin or with an empty \
                 data directory, or stop it",
                names.join(", ")
            )
        })
    }
}
