//! Describes parts of a status response, in the same words for `kvctl status` and `kvctl check`.

use std::collections::BTreeMap;

use kvapi::alarms::AlarmKind;
use kvapi::balance::BalanceReport;
use kvapi::moment::utc;
use kvapi::words::count;
use kvapi::{ClusterStatus, RedundancyStatus};
use kvcore::Level;
use placement::NodeName;

use super::health_summary::is_down;

pub fn balance_with_key(balance: &BalanceReport) -> String {
    let key = balance.hot_key.as_ref().map(|it| format!("; the hot key is `{it}`"));
    format!("{}{}", balance.detail, key.unwrap_or_default())
}

pub fn names(names: &[NodeName]) -> String {
    names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(" ")
}

pub fn read_only_period(status: &ClusterStatus) -> Option<String> {
    Some(match status.read_only_until_ms? {
        u64::MAX => "until `kvctl read-only off`".to_owned(),
        until_ms => format!("until {}", utc(until_ms)),
    })
}

pub fn unfinished_upgrade(status: &ClusterStatus) -> Option<String> {
    match status.upgrade.as_ref().map(|it| it.waiting_for.as_slice()) {
        None => {
            let infos = status.nodes.iter().filter_map(|node| node.info.as_ref());
            mixed_versions(infos.map(|it| (it.name.as_str(), it.version.as_str())))
        }
        Some([]) => Some("all nodes are upgraded: `kvctl upgrade finish`".to_owned()),
        Some(nodes) => Some(format!(
            "these nodes run an older version or are not responding: {}",
            names(nodes)
        )),
    }
}

/// Returns whether the status may come from an old member that the upgraded nodes reject. Such a member
/// takes them for down.
pub fn may_be_rejected(status: &ClusterStatus) -> bool {
    let mut infos = status.nodes.iter().filter_map(|node| node.info.as_ref());
    let is_old_release = infos.all(|info| info.version != env!("CARGO_PKG_VERSION"));
    let misses_nodes = status.nodes.iter().any(|node| is_down(&node));

    status.feature_level < Level::FLOOR.get() && is_old_release && misses_nodes
}

/// Qualifies the advice of a member that [may be rejected](may_be_rejected).
pub fn advice_if_rejected(status: &ClusterStatus) -> String {
    let advice = format!(
        "this node is below feature level {}, and reports upgraded nodes as down: if there are any, \
         run `kvctl status` on one of them",
        Level::FLOOR
    );
    match &status.hint {
        Some(hint) => format!("{advice}. Otherwise: {hint}"),
        None => advice,
    }
}

/// Lists the nodes of each version, if there are several. Releases can share a feature level, and
/// the cluster then reports no upgrade.
fn mixed_versions<'a>(versions: impl IntoIterator<Item = (&'a str, &'a str)>) -> Option<String> {
    let mut nodes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, version) in versions {
        nodes.entry(version).or_default().push(name);
    }
    let parts: Vec<_> =
        nodes.iter().map(|(version, names)| format!("{version} on {}", names.join(", "))).collect();
    (parts.len() > 1).then(|| format!("nodes run different versions: {}", parts.join("; ")))
}

pub fn has_alarm(status: &ClusterStatus, node: &NodeName, kind: AlarmKind) -> bool {
    let info = status.nodes.iter().filter(|it| it.name == *node).flat_map(|it| &it.info);
    info.flat_map(|it| &it.alarms).any(|it| it.code == kind.code())
}

/// Formats a suffix with the live nodes that are behind, such as `: n3 is catching up on 12`.
pub fn catching_up(status: &ClusterStatus) -> String {
    let behind = status.availability.nodes_behind.iter();
    let state = |name| {
        let states = [(AlarmKind::NodeStalled, "stalled"), (AlarmKind::UnreadableData, "damaged")];
        let alarmed = states.into_iter().find(|(kind, _)| has_alarm(status, name, *kind));
        alarmed.map_or("catching up", |(_, state)| state)
    };
    let parts: Vec<_> =
        behind.map(|(name, count)| format!("{name} is {} on {count}", state(name))).collect();
    if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) }
}

/// Formats the minimum number of zones per partition: `3 zones`, or `2 of 3 zones` if more are
/// possible.
pub fn zones_achieved(redundancy: &RedundancyStatus) -> String {
    let achieved = redundancy.zones_achieved_min;
    let possible = redundancy.zones_possible;
    match achieved < possible {
        true => format!("{achieved} of {}", count(possible, "zone")),
        false => count(achieved, "zone"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_listed_only_if_they_differ() {
        assert_eq!(mixed_versions([("n1", "0.4.0"), ("n2", "0.4.0")]), None);
        let line = mixed_versions([("n1", "0.4.1"), ("n2", "0.4.0"), ("n3", "0.4.1")]).unwrap();
        assert!(line.contains("0.4.0 on n2; 0.4.1 on n1, n3"), "{line}");
    }
}
