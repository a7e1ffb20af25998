//! Finds likely mistakes and approaching deadlines, for `status`, `check` and the page.

use std::collections::{BTreeMap, BTreeSet};

use kvapi::alarms::WarningKind;
use kvapi::moment::utc;
use kvapi::warnings::Warning;
use kvapi::words::{bytes, printable};
use kvcore::cluster::{AccessToken, ClusterState, Quota};
use kvcore::partition::Closure;
use kvcore::report::Reports;

use super::closure::ClosedPartitions;
use super::health_summary::runs_old_release;
use super::plans::{name_of, with_names};
use super::words::{all_of, sorted};
use super::{downtime, zones};
use crate::view::View;

const HOUR_MS: u64 = 3_600_000;
/// These two limits match the alerts.
const TOKEN_NOTICE_MS: u64 = 7 * 24 * HOUR_MS;
const BACKUP_AGE_MS_MAX: u64 = 30 * HOUR_MS;
/// A token that expired longer ago is not in use anymore.
const EXPIRED_TOKEN_MS: u64 = 24 * HOUR_MS;
/// Further warnings of one kind, and further nodes in one warning, are only counted.
const LISTED_MAX: usize = 5;

#[must_use]
pub fn find(view: &View, reports: &Reports, now_ms: u64) -> Vec<Warning> {
    let voters = membership_voters(view, reports);
    let is_short = view.ring.owners_per_partition() >= 5 && voters < 5;
    let voters = super::preview::few_voters(view, voters, &view.ring).filter(|_| is_short);

    let state = &view.state;
    let by_kind = [
        (WarningKind::ClusterFilling, closed(reports, Closure::Filling)),
        (WarningKind::ClusterRetired, closed(reports, Closure::Retired)),
        (WarningKind::UnsafeMaintenance, Vec::from_iter(unsafe_maintenance(view))),
        (WarningKind::NodeAbsent, absent_nodes(view, reports, now_ms)),
        (WarningKind::SuspiciousZone, zones::suspicious(view)),
        (WarningKind::SettingsDiffer, settings(view, reports)),
        (WarningKind::FewVoters, Vec::from_iter(voters.map(|remark| remark.detail))),
        (WarningKind::NoAdminToken, Vec::from_iter(missing_admin_token(state, now_ms))),
        (WarningKind::TokenExpiring, expiring_tokens(state, now_ms)),
        (WarningKind::TokenWildcard, wildcard_tokens(state, now_ms)),
        (WarningKind::BackupOverdue, Vec::from_iter(backups(state, now_ms))),
        (WarningKind::ReleaseTooOld, Vec::from_iter(old_releases(view, reports))),
        (WarningKind::VolatileStorage, volatile_storage(view, reports)),
        (WarningKind::QuotaExceeded, quotas(state, Quota::is_exceeded)),
        (
            WarningKind::QuotaNearlyExceeded,
            quotas(state, |it| it.is_nearly_exceeded() && !it.is_exceeded()),
        ),
    ];
    let warnings = by_kind.map(|(kind, details)| {
        shortened(details, "more like these")
            .into_iter()
            .map(move |detail| Warning::of(kind, detail))
    });
    warnings.into_iter().flatten().collect()
}

/// Returns the number of voters that group 0 has now. Chosen voters count once they have joined.
fn membership_voters(view: &View, reports: &Reports) -> usize {
    let replicas = reports.values().filter_map(|report| report.cluster_group.as_ref());
    let newest = replicas.max_by_key(|replica| replica.applied);
    newest.map_or(view.state.group0.len(), |replica| replica.voters.len())
}

/// Returns the tokens that will expire or have just expired, with their expiry times.
pub fn token_expiries(state: &ClusterState, now_ms: u64) -> impl Iterator<Item = (u64, &str)> {
    let expiring = state
        .access_tokens
        .by_id
        .values()
        .filter_map(|it| Some((it.expires_at_ms?, it.name.as_str())));
    expiring.filter(move |(at_ms, _)| now_ms.saturating_sub(*at_ms) < EXPIRED_TOKEN_MS)
}

fn shortened(mut texts: Vec<String>, more: &str) -> Vec<String> {
    if texts.len() > LISTED_MAX + 1 {
        let count = texts.split_off(LISTED_MAX).len();
        texts.push(format!("{count} {more}"));
    }
    texts
}

fn closed(reports: &Reports, closure: Closure) -> Vec<String> {
    let closed = ClosedPartitions::find(reports).filter(|closed| closed.closure == closure);
    Vec::from_iter(closed.map(ClosedPartitions::warning))
}

fn absent_nodes(view: &View, reports: &Reports, now_ms: u64) -> Vec<String> {
    let state = &view.state;
    let members = state.ring.nodes().iter().map(|it| it.id);
    let down = members
        .filter(|it| state.is_down(*it) && !state.is_evicted(*it) && !reports.contains_key(it));
    sorted(down.map(|node| downtime::describe(view, reports, node, now_ms)))
}

/// Advises the upgrade of the nodes that are rejected for their release.
pub(super) fn old_releases(view: &View, reports: &Reports) -> Option<String> {
    let nodes = view.state.nodes.keys().filter(|node| runs_old_release(reports, **node));
    let names = sorted(nodes.map(|node| name_of(view, *node)));

    // A node does not start beside a running member below the floor.
    let order = if names.len() > 1 { ", and stop them all before you start the first" } else { "" };

    (!names.is_empty()).then(|| {
        format!(
            "upgrade {} to ringkv {}{order}: the upgraded nodes reject the installed release",
            all_of(shortened(names, "others")),
            env!("CARGO_PKG_VERSION"),
        )
    })
}

fn volatile_storage(view: &View, reports: &Reports) -> Vec<String> {
    let volatile = reports.iter().filter(|(_, report)| report.has_volatile_storage);
    sorted(volatile.map(|(node, _)| {
        let name = name_of(view, *node);
        format!("the data of {name} is in memory (tmpfs), and is lost when its machine restarts")
    }))
}

fn unsafe_maintenance(view: &View) -> Option<String> {
    let mut running = view.state.maintenance.iter().filter(|node| !view.state.is_down(**node));
    let objection = running.find_map(|node| view.state.check_maintenance(*node).err())?;
    Some(with_names(&objection, view))
}

fn settings(view: &View, reports: &Reports) -> Vec<String> {
    // A node may have host names of its own. Only the names that several nodes have are a load
    // balancer's.
    let mut seen = BTreeSet::new();
    let host_names = reports
        .values()
        .filter_map(|it| it.settings.get("host_names"))
        .flat_map(|it| it.split(','));
    let shared_names: BTreeSet<&str> = host_names.filter(|it| !seen.insert(*it)).collect();

    let mut nodes: BTreeMap<&str, BTreeMap<String, Vec<String>>> = BTreeMap::new();
    for (node, report) in reports {
        for (setting, value) in &report.settings {
            let items: Vec<&str> = value
                .split(',')
                .filter(|it| setting != "host_names" || shared_names.contains(it))
                .collect();
            let by_value = nodes.entry(setting).or_default();
            by_value.entry(items.join(",")).or_default().push(name_of(view, *node));
        }
    }

    let describe = |(value, names): (String, Vec<String>)| {
        format!(
            "{} on {}",
            if value.is_empty() { "unset" } else { &value },
            all_of(shortened(sorted(names), "others"))
        )
    };
    let differing = nodes.into_iter().filter(|(_, values)| values.len() > 1);
    differing
        .map(|(setting, values)| {
            let values: Vec<String> = values.into_iter().map(describe).collect();
            format!("{setting} must be the same on all nodes, but is {}", values.join(", and "))
        })
        .collect()
}

fn valid_tokens(state: &ClusterState, now_ms: u64) -> impl Iterator<Item = &AccessToken> {
    state.access_tokens.by_id.values().filter(move |token| !token.is_expired(now_ms))
}

fn missing_admin_token(state: &ClusterState, now_ms: u64) -> Option<String> {
    let has_admin = valid_tokens(state, now_ms).any(|token| token.scopes.admin);
    let detail = "no admin token is left: with the CA key, run `kvctl --credentials DIR token create NAME --admin`";
    (state.access_tokens.is_set_up && !has_admin).then(|| detail.to_owned())
}

fn expiring_tokens(state: &ClusterState, now_ms: u64) -> Vec<String> {
    let soon: BTreeSet<_> = token_expiries(state, now_ms)
        .filter(|(at_ms, _)| at_ms.saturating_sub(now_ms) < TOKEN_NOTICE_MS)
        .collect();

    let describe = |(at_ms, name)| {
        let verb = if at_ms > now_ms { "expires" } else { "expired" };
        format!(
            "token {name} {verb} at {}: give its users a new token, then `kvctl token revoke {name}`",
            utc(at_ms)
        )
    };
    soon.into_iter().map(describe).collect()
}

fn wildcard_tokens(state: &ClusterState, now_ms: u64) -> Vec<String> {
    let has_star = |token: &&AccessToken| {
        token.scopes.read.iter().chain(&token.scopes.write).any(|prefix| prefix.ends_with(b"*"))
    };
    let describe = |AccessToken { name, .. }: &AccessToken| {
        format!("a prefix of token {name} ends in *, which is not a wildcard: see `kvctl token ls`")
    };
    valid_tokens(state, now_ms).filter(has_star).map(describe).collect()
}

fn quotas(state: &ClusterState, is_match: impl Fn(&Quota) -> bool) -> Vec<String> {
    let matching = state.quotas.iter().filter(|(_, quota)| is_match(quota));

    let describe = |prefix: &[u8], quota: &Quota| {
        let effect = if quota.is_exceeded() { ", so writes are rejected" } else { "" };
        let usage = describe_usage(prefix, quota);
        format!("{usage}{effect}: delete keys, or raise the quota with `kvctl limit set`")
    };
    matching.map(|(prefix, quota)| describe(prefix, quota)).collect()
}

/// Names a prefix with its usage and its quota.
#[must_use]
pub fn describe_usage(prefix: &[u8], quota: &Quota) -> String {
    let used = quota.usage.map_or_else(|| "an unknown part".to_owned(), |usage| bytes(usage.bytes));
    let keys = match prefix {
        [] => "all keys".to_owned(),
        _ => format!("keys with prefix `{}`", printable(prefix)),
    };
    format!("{keys} use {used} of their quota of {}", bytes(quota.bytes_max))
}

fn backups(state: &ClusterState, now_ms: u64) -> Option<String> {
    let since_ms = state.backed_up_ms().or(state.epochs.first().map(|it| it.activated_at_ms))?;
    let is_overdue = now_ms.saturating_sub(since_ms) > BACKUP_AGE_MS_MAX;
    is_overdue.then(|| match state.backed_up_ms() {
        Some(began_ms) => format!("the last backup is from {}", utc(began_ms)),
        None => "no backup is on record: schedule `kvctl backup create`".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use kvcore::Level;
    use kvcore::report::NodeReport;
    use placement::NodeId;

    use super::*;
    use crate::test_cluster::first_view;

    #[test]
    fn only_host_names_that_several_nodes_have_must_be_on_all() {
        let warnings = |names: [&str; 3]| {
            let report = |names: &str| NodeReport {
                settings: [("host_names".to_owned(), names.to_owned())].into(),
                ..NodeReport::default()
            };
            settings(&first_view(), &(1..).map(NodeId::from_u128).zip(names.map(report)).collect())
        };
        assert_eq!(warnings(["a,lb", "b,lb", "lb"]), [""; 0]);
        assert_eq!(
            warnings(["a,lb", "b,lb", "c"]),
            ["host_names must be the same on all nodes, but is unset on n3, and lb on n1 and n2"]
        );
    }

    #[test]
    fn a_cluster_gets_a_day_for_each_backup() {
        let mut state =
            ClusterState { level: Level::NEWEST, ..ClusterState::clone(&first_view().state) };
        let created_ms = state.epochs[0].activated_at_ms;
        let after = |state: &ClusterState, hours| {
            backups(state, created_ms + hours * HOUR_MS).unwrap_or_default()
        };
        assert!(after(&state, 29).is_empty() && after(&state, 31).starts_with("no backup"));
        state.last_backup_ms = Some(created_ms + 10 * HOUR_MS);
        assert!(after(&state, 39).is_empty() && after(&state, 41).starts_with("the last backup"));
    }
}
