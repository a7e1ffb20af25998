//! Tells operators since when a node is down, and when it will be evicted.

use std::time::Duration;

use kvapi::moment::utc;
use kvapi::words::span;
use kvcore::decisions::eviction::repair_delay;
use kvcore::report::{Downtime, NodeReport, RaftRole, Reports};
use placement::NodeId;

use super::millis;
use super::plans::name_of;
use super::preconditions::can_drain;
use crate::view::View;

/// Returns the downtime after which a node is evicted, or `None` if it is not down or will stay a member.
pub fn eviction_delay(view: &View, node: NodeId) -> Option<Duration> {
    let state = &view.state;
    let can_repair =
        || can_drain(view, node) || state.successor(node).is_some_and(|it| !state.is_down(it));
    (state.is_down(node) && !state.is_evicted(node) && can_repair())
        .then(|| repair_delay(state, node))?
}

/// Returns when a node is due for eviction, in Unix milliseconds.
pub fn eviction_time(view: &View, node: NodeId, downtime: Downtime) -> Option<u64> {
    Some(downtime.unplanned_since_ms?.saturating_add(millis(eviction_delay(view, node)?)))
}

pub fn postponement(view: &View, node: NodeId) -> String {
    format!("`kvctl node maintenance on {}` postpones that", name_of(view, node))
}

/// Describes a node that is down. The timer of group 0's leader is the one that counts.
pub fn describe(view: &View, reports: &Reports, node: NodeId, now_ms: u64) -> String {
    let downtime = |report: &NodeReport| report.downtimes.get(&node).copied();
    let leader = reports
        .values()
        .find(|it| it.cluster_group.as_ref().is_some_and(|it| it.role == RaftRole::Leader));
    let name = name_of(view, node);
    let down = match reports.values().filter_map(downtime).map(|it| it.since_ms).min() {
        Some(since_ms) => format!("{name} has been down since {}", utc(since_ms)),
        None => format!("{name} is down"),
    };
    let mut moving = view.state.plans.iter().filter(|it| it.is_moving());
    if let Some(plan) = moving.find(|it| it.lost().any(|lost| lost == node)) {
        return format!("{down}, and plan {} is evicting it", plan.id);
    }
    let Some(delay) = eviction_delay(view, node) else {
        return format!("{down}; no eviction is scheduled");
    };
    let when = match leader.and_then(downtime).and_then(|it| eviction_time(view, node, it)) {
        Some(at_ms) if at_ms > now_ms => format!("at {}", utc(at_ms)),
        Some(_) => "as soon as a repair is possible".to_owned(),
        None => format!("once the membership service has missed it for {}", span(millis(delay))),
    };
    format!("{down}, and will be evicted for good {when}: {}", postponement(view, node))
}
