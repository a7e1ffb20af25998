//! Reports disks and links that are too slow for the election timeout, and clocks that have jumped.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvapi::upkeep::TimingStatus;
use kvapi::words::span;
use kvcore::report::{ClockStep, Reports, StepOutcome};
use kvcore::settings::ELECTION_TIMEOUT_MAX;

use super::millis;
use super::plans::name_of;
use super::words::{all_of, count, sorted};
use crate::view::View;

/// A sync waits for the one before it, and the two must end within half the timeout, or the disk
/// counts as stalled.
const SYNCS_PER_TIMEOUT: u32 = 4;
/// A round trip should take less than a Raft tick.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 8;
/// The recommended timeout is this multiple of a sync plus a round trip, rounded up to seconds.
const RECOMMENDED_FACTOR: u32 = 10;
/// Only the slowest disks and links are named.
const NAMED_MAX: usize = 3;
/// A partition's clock offset is reported for one day.
const OFFSET_REPORTED_MS: u64 = 24 * 3_600_000;

/// Returns the timing status, from the measurements of the nodes that responded.
pub fn timing(view: &View, reports: &Reports) -> TimingStatus {
    let timeout = view.state.settings.election_timeout();
    let name = |node| name_of(view, node);
    let syncs: Vec<_> =
        reports.iter().map(|(node, it)| (it.stats.typical_sync, name(*node))).collect();
    let mut links: BTreeMap<String, Duration> = BTreeMap::new();
    for (node, report) in reports {
        if let Some((peer, round_trip)) = report.stats.slowest_link {
            links.insert(all_of(sorted([name(*node), name(peer)])), round_trip);
        }
    }
    let links: Vec<_> = links.into_iter().map(|(pair, time)| (time, pair)).collect();
    let longest = |times: &[(Duration, String)]| times.iter().map(|it| it.0).max();
    let step =
        longest(&syncs).unwrap_or_default().saturating_add(longest(&links).unwrap_or_default());
    let suitable = millis(step.saturating_mul(RECOMMENDED_FACTOR).min(ELECTION_TIMEOUT_MAX))
        .next_multiple_of(1000);

    let disks = slowest(syncs, timeout / SYNCS_PER_TIMEOUT)
        .map(|(took, node)| format!("a sync on {node} takes {} ms", took.as_millis()));
    let links = slowest(links, timeout / ROUND_TRIPS_PER_TIMEOUT)
        .map(|(took, pair)| format!("a round trip between {pair} takes {} ms", took.as_millis()));
    let slow: Vec<String> = disks.chain(links).collect();
    let recommended = Some(suitable).filter(|it| !slow.is_empty() && *it > millis(timeout));
    let mut status = TimingStatus {
        election_timeout_ms: millis(timeout),
        slow,
        recommended_election_timeout_ms: recommended,
        clock_changes: clock_steps(view, reports),
        ..TimingStatus::default()
    };
    add_offsets(&mut status, reports);
    status
}

fn slowest(
    mut times: Vec<(Duration, String)>,
    limit: Duration,
) -> impl Iterator<Item = (Duration, String)> {
    times.retain(|(time, _)| *time > limit);
    times.sort_unstable();
    times.into_iter().rev().take(NAMED_MAX)
}

/// Returns one sentence for each group of nodes whose clocks jumped in the same way.
fn clock_steps(view: &View, reports: &Reports) -> Vec<String> {
    let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (node, report) in reports {
        let Some(ClockStep { by_ms, outcome }) = report.stats.clock_step else { continue };
        let direction = if by_ms > 0 { "ahead" } else { "back" };
        let since = match outcome {
            StepOutcome::Pending => " just now; the jump is ignored until it has lasted a minute",
            StepOutcome::Ignored => " and returned within the last hour; the jump was ignored",
            StepOutcome::Accepted => " within the last hour",
        };
        let what = format!("jumped {} {direction}{since}", whole_seconds(by_ms.unsigned_abs()));
        nodes.entry(what).or_default().push(name_of(view, *node));
    }
    let sentence = |(what, nodes): (String, Vec<String>)| {
        let clocks = if nodes.len() == 1 { "clock" } else { "clocks" };
        format!("the {clocks} of {} {what}", all_of(sorted(nodes)))
    };
    nodes.into_iter().map(sentence).collect()
}

fn add_offsets(status: &mut TimingStatus, reports: &Reports) {
    let mut partitions = BTreeSet::new();
    let mut is_recent = false;
    for report in reports.values() {
        for replica in report.replicas.iter().filter(|it| it.raft.clock_offset.ahead_ms > 0) {
            let offset = replica.raft.clock_offset;
            partitions.insert(replica.partition);
            status.partitions_ahead_ms =
                status.partitions_ahead_ms.max(offset.ahead_ms.unsigned_abs());
            is_recent |= report.unix_ms.abs_diff(offset.since_ms) < OFFSET_REPORTED_MS;
        }
    }
    status.partitions_ahead = u32::try_from(partitions.len()).unwrap_or(u32::MAX);
    if is_recent {
        status.clock_changes.push(format!(
            "the time of {} is up to {} ahead because the clocks were set back; TTLs are not affected",
            count(status.partitions_ahead, "partition"),
            whole_seconds(status.partitions_ahead_ms),
        ));
    }
}

fn whole_seconds(millis: u64) -> String {
    span(millis.saturating_add(500) / 1000 * 1000)
}
