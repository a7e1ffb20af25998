//! Decides what a prune keeps of one cluster. Whatever either clock would keep is kept.

use std::collections::BTreeSet;

use backup_format::retention::Retention;

use crate::health::State;

/// One moment by both clocks.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    pub cluster_ms: u64,
    pub target_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Clock {
    Cluster,
    Target,
    /// Right if the clocks were ahead at different times.
    Earlier,
}

#[derive(Clone, Debug)]
pub struct Candidate {
    pub name: String,
    pub times: Times,
    /// The sum of the partitions' versions.
    pub versions_total: u128,
    pub state: State,
    /// Damage can pass, as when files return from cold storage.
    pub state_if_intact: State,
}

/// Consecutive recovery points, which are kept or pruned together.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub first: Times,
    pub last: Times,
    pub is_complete: bool,
}

impl Times {
    fn by(self, clock: Clock) -> u64 {
        match clock {
            Clock::Cluster => self.cluster_ms,
            Clock::Target => self.target_ms,
            Clock::Earlier => self.cluster_ms.min(self.target_ms),
        }
    }
}

/// Returns the names of the backups to keep. A worse backup never displaces a better one. If all backups are damaged, each
/// may have what the others lack, so all are kept.
pub fn retained(retention: Retention, backups: &[Candidate]) -> BTreeSet<&str> {
    use State::{Complete, Damaged, Partial, Stale};
    /// The lowest state now, and if the files were intact, of each class to which the policy applies.
    const CLASSES: [(State, State); 5] = [
        (Damaged, Partial),
        (Damaged, Complete),
        (Partial, Partial),
        (Stale, Stale),
        (Complete, Complete),
    ];

    if backups.iter().all(|backup| backup.state == Damaged) {
        return backups.iter().map(|backup| backup.name.as_str()).collect();
    }

    let mut kept = BTreeSet::new();
    for (now, if_intact) in CLASSES {
        let is_as_good =
            |backup: &&Candidate| backup.state >= now && backup.state_if_intact >= if_intact;
        let class: Vec<_> = backups.iter().filter(is_as_good).collect();

        kept.extend(
            kept_indexes(retention, &class).into_iter().map(|index| class[index].name.as_str()),
        );
    }
    kept
}

fn kept_indexes(retention: Retention, backups: &[&Candidate]) -> BTreeSet<usize> {
    let kept_by = |retention: Retention, clock| {
        retention.kept(&backups.iter().map(|backup| backup.times.by(clock)).collect::<Vec<_>>())
    };

    let mut kept = kept_by(retention, Clock::Cluster);
    kept.extend(kept_by(retention, Clock::Earlier));

    // The target has the end of a backup, which may be on another day than its start.
    let within = Retention { within_ms: retention.within_ms, ..Retention::default() };
    kept.extend(kept_by(within, Clock::Target));

    // In a copy of a target, the order of the times is arbitrary, so the versions must confirm it.
    let last = retention.last.max(1);
    let last_written = kept_by(Retention { last, ..Retention::default() }, Clock::Target);
    let mut by_version: Vec<usize> = (0..backups.len()).collect();
    by_version.sort_by_key(|index| backups[*index].versions_total);
    kept.extend(
        by_version.into_iter().rev().take(last).filter(|index| last_written.contains(index)),
    );

    kept
}

/// Returns the index of the first span to keep, so that any time within `within_ms` of the newest point or complete backup can
/// be restored. All later spans are kept too.
pub fn first_kept_span(spans: &[Span], complete_backups: &[Times], within_ms: u64) -> usize {
    let first_by = |clock| {
        let newest_point = spans.last().map(|span| &span.last);
        let newest_ms =
            complete_backups.iter().chain(newest_point).map(|times| times.by(clock)).max();
        let start_ms = newest_ms.unwrap_or(0).saturating_sub(within_ms);

        // After a clock step back, earlier points can have later times.
        let reaches_window =
            |span: &Span| span.first.by(clock).max(span.last.by(clock)) >= start_ms;
        let Some(reaching) = spans.iter().position(reaches_window) else { return spans.len() };

        let covers_start = |span: &Span| span.is_complete && span.first.by(clock) <= start_ms;
        spans[..=reaching].iter().rposition(covers_start).unwrap_or(0)
    };

    first_by(Clock::Cluster).min(first_by(Clock::Target)).min(first_by(Clock::Earlier))
}
