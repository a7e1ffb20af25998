//! Logs what operators have changed in the cluster state, apart from plans.

use kvadmin::status::millis;
use kvadmin::status::warnings::describe_usage;
use kvadmin::status::words::{all_of, count};
use kvapi::moment::utc;
use kvapi::words::{bytes, printable};
use kvcore::cluster::{ClusterSettings, ClusterState, Quota, Quotas, RateLimits};
use kvredis::Database;

use crate::observability::journal::{Kind, Line};

pub(super) fn changes(old: &ClusterState, new: &ClusterState) -> Vec<Line> {
    let mut lines = settings(&old.settings, &new.settings);
    rate_limits(&old.rate_limits, &new.rate_limits, &mut lines);
    quotas(&old.quotas, &new.quotas, &mut lines);
    maintenance(old, new, &mut lines);
    tokens(old, new, &mut lines);

    if new.level > old.level {
        lines.push(
            Line::info(format!("upgrade finished: feature level {} -> {}", old.level, new.level))
                .event(Kind::UpgradeFinished),
        );
    }

    if let Some(began_ms) = new.last_backup_ms.filter(|it| Some(*it) != old.last_backup_ms) {
        lines.push(
            Line::info(format!("backup completed, with the data of {}", utc(began_ms)))
                .event(Kind::BackupCompleted)
                .with_subject(began_ms),
        );
    }

    if new.scrub_requested_ms != old.scrub_requested_ms {
        lines.push(Line::info("scrub requested").event(Kind::ScrubStarted));
    }

    for recovery in new.recoveries.iter().filter(|it| !old.recoveries.contains(it)) {
        let what = match recovery.group0 {
            Some(_) => "the membership service".to_owned(),
            None => count(recovery.survivors.len() as u64, "partition"),
        };
        let text = format!(
            "recovered {what} from a lost majority, without {}",
            all_of(recovery.lost_nodes.values())
        );
        lines.push(
            Line::warn(text).event(Kind::ClusterRecovered).with_subject(recovery.revision.get()),
        );
    }

    lines
}

fn maintenance(old: &ClusterState, new: &ClusterState, lines: &mut Vec<Line>) {
    for node in old.maintenance.symmetric_difference(&new.maintenance) {
        let line = match new.maintenance.contains(node) {
            true => Line::info("maintenance started").event(Kind::MaintenanceOn),
            false => Line::info("maintenance ended").event(Kind::MaintenanceOff),
        };
        lines.extend(new.nodes.get(node).map(|it| line.with_node(it.registration.name.as_str())));
    }
}

fn tokens(old: &ClusterState, new: &ClusterState, lines: &mut Vec<Line>) {
    let old = &old.access_tokens.by_id;
    let new = &new.access_tokens.by_id;
    for (id, token) in old.iter().filter(|(id, _)| !new.contains_key(id)) {
        lines.push(
            Line::info(format!("token {} revoked", token.name))
                .event(Kind::TokenRevoked)
                .with_subject(id.0),
        );
    }
    for (id, token) in new.iter().filter(|(id, _)| !old.contains_key(id)) {
        let scope = if token.scopes.admin { " with the admin scope" } else { "" };
        let expiry =
            token.expires_at_ms.map(|it| format!(", valid until {}", utc(it))).unwrap_or_default();
        lines.push(
            Line::info(format!("token {} created{scope}{expiry}", token.name))
                .event(Kind::TokenCreated)
                .with_subject(id.0),
        );
    }
    for (id, token) in new.iter().filter(|(id, token)| old.get(id).is_some_and(|it| it != *token)) {
        let scope = if token.scopes.admin { ", and has the admin scope" } else { "" };
        lines.push(
            Line::info(format!("token {} changed{scope}", token.name))
                .event(Kind::TokenChanged)
                .with_subject(id.0),
        );
    }
}

/// Returns the seconds after which a down node is evicted, or 0 for never.
fn repair_delay_seconds(settings: &ClusterSettings) -> u64 {
    settings.repair_after().unwrap_or_default().as_secs()
}

fn settings(old: &ClusterSettings, new: &ClusterSettings) -> Vec<Line> {
    let databases = |settings: &ClusterSettings| Database::count(settings.redis_databases).into();
    let scrub_seconds =
        |settings: &ClusterSettings| settings.scrub_every().unwrap_or_default().as_secs();
    let pairs = [
        ("transfer bytes per second", old.transfer.bytes_per_second, new.transfer.bytes_per_second),
        ("moves per node", old.transfer.moves_per_node.into(), new.transfer.moves_per_node.into()),
        ("grace period in seconds", old.grace_ms / 1000, new.grace_ms / 1000),
        ("repair delay in seconds", repair_delay_seconds(old), repair_delay_seconds(new)),
        ("election timeout in ms", millis(old.election_timeout()), millis(new.election_timeout())),
        ("scrub interval in seconds", scrub_seconds(old), scrub_seconds(new)),
        ("Redis databases", databases(old), databases(new)),
        ("read leases", old.read_leases.into(), new.read_leases.into()),
        ("membership voters", old.group0_voters().into(), new.group0_voters().into()),
    ];
    let changed = pairs.iter().filter(|(_, old, new)| old != new);
    changed
        .map(|(name, old, new)| {
            Line::info(format!("settings changed: {name} {old} -> {new}"))
                .event(Kind::SettingsChanged)
                .with_subject(format!("{name} {new}"))
        })
        .collect()
}

fn quotas(old: &Quotas, new: &Quotas, lines: &mut Vec<Line>) {
    for prefix in old.keys().chain(new.keys().filter(|prefix| !old.contains_key(*prefix))) {
        let before = old.get(prefix);
        let after = new.get(prefix);
        let name = printable(prefix);

        let bytes_max = after.map(|quota| quota.bytes_max);
        if before.map(|quota| quota.bytes_max) != bytes_max {
            let size = bytes_max.map_or_else(|| "unlimited".to_owned(), bytes);
            let line = Line::info(format!("quota for prefix `{name}` changed: {size}"));
            lines.push(line.event(Kind::QuotaChanged).with_subject(format!("{name} {size}")));
        }

        let Some(quota) = after else { continue };
        let (kind, effect) = match (before.is_some_and(Quota::is_exceeded), quota.is_exceeded()) {
            (false, true) => (Kind::QuotaExceeded, "writes are rejected"),
            (true, false) => (Kind::QuotaCleared, "writes are accepted again"),
            (false, false) | (true, true) => continue,
        };
        let line = Line::info(format!("{effect}: {}", describe_usage(prefix, quota)));
        lines.push(line.event(kind).with_subject(name));
    }
}

fn rate_limits(old: &RateLimits, new: &RateLimits, lines: &mut Vec<Line>) {
    let number = |number: Option<u64>| number.map_or("unlimited".to_owned(), |it| it.to_string());
    for prefix in old.keys().chain(new.keys().filter(|prefix| !old.contains_key(*prefix))) {
        let limit = new.get(prefix).copied().unwrap_or_default();
        if old.get(prefix).copied().unwrap_or_default() != limit {
            let rates = format!(
                "{} reads and {} writes per second",
                number(limit.reads),
                number(limit.writes)
            );
            let line = Line::info(format!(
                "rate limit for prefix `{}` changed: {rates}",
                prefix.escape_ascii()
            ));
            let redacted = Some(format!("the rate limit of a prefix changed: {rates}"));
            lines.push(Line { redacted, ..line }.event(Kind::RateLimitChanged).with_subject(rates));
        }
    }
}
