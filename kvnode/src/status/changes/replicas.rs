//! Logs changes of this node's replicas, with similar changes combined in one line.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::group::{GroupSummary, Role};
use kvcore::{Generation, GroupId, LogIndex};
use placement::NodeId;

use crate::observability::journal::{Kind, Line};

/// Changes are logged after one poll without further changes, or at the latest after this long.
const BURST_MAX: Duration = Duration::from_secs(5);
/// How long a group may be leaderless before that is logged. An election takes a second or two.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);

/// Summarizes the changes of the local replicas between polls.
#[derive(Debug)]
pub(crate) struct Replicas {
    logged: Arc<Vec<GroupSummary>>,
    last: Arc<Vec<GroupSummary>>,
    changing_since: Option<Instant>,
    leaderless_since: Option<Instant>,
    is_leaderless_logged: bool,
    all_have_leader: bool,
}

impl Replicas {
    /// Starts from the current state, which is not logged.
    pub fn new(now: Vec<GroupSummary>) -> Self {
        let now = Arc::new(now);
        Self {
            logged: Arc::clone(&now),
            last: now,
            changing_since: None,
            leaderless_since: None,
            is_leaderless_logged: false,
            all_have_leader: false,
        }
    }

    /// Sets whether the previous process ended while partitions had no leader, so that the end of that outage is logged.
    pub fn after_outage(self, is_leaderless_logged: bool) -> Self {
        Self { is_leaderless_logged, ..self }
    }

    /// Takes the current summaries and returns the lines that are due.
    pub fn poll(
        &mut self,
        now: Arc<Vec<GroupSummary>>,
        at: Instant,
        name: impl Fn(NodeId) -> String,
    ) -> Vec<Line> {
        if Arc::ptr_eq(&self.logged, &now) && Arc::ptr_eq(&self.last, &now) && self.all_have_leader
        {
            return Vec::new();
        }
        self.all_have_leader = now.iter().all(|it| it.leader.is_some());
        let is_quiet = is_same(&self.last, &now);
        self.last = now;
        let mut lines: Vec<Line> = self.leaderless(at).into_iter().collect();
        if is_same(&self.logged, &self.last) {
            self.changing_since = None;
            // During an election, keep the previous leaders, so that the line can name the nodes
            // that the leaderships were won from.
            if self.all_have_leader {
                self.logged = Arc::clone(&self.last);
            }
            return lines;
        }
        let since = *self.changing_since.get_or_insert(at);
        if is_quiet || at.duration_since(since) >= BURST_MAX {
            lines.extend(self.flush(name));
        }
        lines
    }

    /// Returns the lines for all changes that have not been logged yet.
    pub fn flush(&mut self, name: impl Fn(NodeId) -> String) -> Vec<Line> {
        self.changing_since = None;
        let logged = std::mem::replace(&mut self.logged, Arc::clone(&self.last));
        changes(&logged, &self.last, name)
    }

    fn leaderless(&mut self, at: Instant) -> Option<Line> {
        let votes = |it: &&GroupSummary| it.configuration.is_voter(it.replica);
        let without = self.last.iter().filter(votes).filter(|it| it.leader.is_none());
        let groups: Vec<GroupId> = without.map(|it| it.group).collect();
        if groups.is_empty() {
            self.leaderless_since = None;
            let was_logged = std::mem::take(&mut self.is_leaderless_logged);
            return was_logged.then(|| {
                Line::info("all partitions on this node have a leader again")
                    .event(Kind::LeaderRestored)
            });
        }
        let since = *self.leaderless_since.get_or_insert(at);
        if self.is_leaderless_logged || at.duration_since(since) < LEADERLESS_MAX {
            return None;
        }
        self.is_leaderless_logged = true;
        let text = "no leader: a majority of the replicas is required";
        let line = match groups.as_slice() {
            [group] => Line::warn(text).with_group(*group),
            _ => Line::warn(format!(
                "{} partitions with a voter on this node have {text}",
                groups.iter().filter_map(|group| group.partition()).count()
            )),
        };
        Some(line.event(Kind::LeaderLost))
    }
}

/// Whether the summaries are equal in everything that is logged.
fn is_same(old: &[GroupSummary], new: &[GroupSummary]) -> bool {
    let is_same = |(old, new): (&GroupSummary, &GroupSummary)| {
        old.group == new.group
            && old.replica == new.replica
            && leads(old) == leads(new)
            && (!leads(new) || old.term == new.term)
            && old.generation == new.generation
            && old.configuration.voters == new.configuration.voters
    };
    old.len() == new.len() && old.iter().zip(new).all(is_same)
}

/// Whether the replica has installed a snapshot. A bootstrapped replica has generation 1, and a
/// replica that is waiting for its snapshot has applied nothing.
fn has_installed_snapshot(summary: &GroupSummary) -> bool {
    summary.generation > Generation(1) && summary.applied > LogIndex(0)
}

fn leads(summary: &GroupSummary) -> bool {
    summary.role == Role::Leader
}

/// Groups with the same kind of change, and the other nodes involved.
#[derive(Debug, Default)]
struct Tally {
    groups: Vec<GroupId>,
    nodes: BTreeSet<NodeId>,
}

impl Tally {
    fn add(&mut self, group: GroupId, other: Option<NodeId>) {
        self.groups.push(group);
        self.nodes.extend(other);
    }

    /// Returns a line, unless the tally is empty. `describe` formats the change for a number of
    /// groups.
    fn line(
        &self,
        describe: impl Fn(usize) -> String,
        preposition: &str,
        name: &impl Fn(NodeId) -> String,
    ) -> Option<Line> {
        let mut text = describe(self.groups.len());
        if !self.nodes.is_empty() {
            let names: BTreeSet<String> = self.nodes.iter().map(|node| name(*node)).collect();
            let names: Vec<String> = names.into_iter().collect();
            text.push_str(&format!(" {preposition} {}", names.join(", ")));
        }
        match self.groups.as_slice() {
            [] => None,
            [group] => Some(Line::info(text).with_group(*group)),
            _ => Some(Line::info(text)),
        }
    }
}

/// Returns the lines for all changes, separately for group 0 and for the partitions.
fn changes(
    old: &[GroupSummary],
    new: &[GroupSummary],
    name: impl Fn(NodeId) -> String,
) -> Vec<Line> {
    let of = |summaries: &[GroupSummary], is_cluster: bool| {
        let wanted = |it: &&GroupSummary| (it.group == GroupId::CLUSTER) == is_cluster;
        summaries.iter().filter(wanted).map(|it| (it.group, it.clone())).collect()
    };
    let mut lines = Vec::new();
    for is_cluster in [true, false] {
        lines.extend(changes_of(&of(old, is_cluster), &of(new, is_cluster), &name));
    }
    lines
}

type ByGroup = BTreeMap<GroupId, GroupSummary>;

fn changes_of(old: &ByGroup, new: &ByGroup, name: &impl Fn(NodeId) -> String) -> Vec<Line> {
    let [mut won, mut lost, mut installed, mut changed] = [(); 4].map(|()| Tally::default());
    for (group, now) in new {
        let before = old.get(group);
        let led = before.is_some_and(leads);
        let leader_before = before.and_then(|it| it.leader);
        match (led, leads(now)) {
            (false, true) => won.add(*group, leader_before.filter(|it| Some(*it) != now.leader)),
            (true, false) => lost.add(*group, now.leader),
            (true, true) if before.is_some_and(|it| it.term != now.term) => won.add(*group, None),
            (true, true) | (false, false) => {}
        }

        if has_installed_snapshot(now) && before.is_none_or(|it| it.generation != now.generation) {
            installed.add(*group, None);
        }

        let Some(before) = before.filter(|it| it.replica == now.replica) else { continue };
        let is_new = before.configuration.voters != now.configuration.voters;
        if is_new && leads(now) && !now.configuration.is_joint() {
            let voters = now.configuration.voters.iter();
            let nodes = voters.filter_map(|voter| now.configuration.node_of(*voter));
            changed.groups.push(*group);
            changed.nodes.extend(nodes);
        }
    }

    for (group, before) in old {
        if leads(before) && !new.contains_key(group) {
            lost.add(*group, None);
        }
    }

    if changed.groups.len() > 1 {
        changed.nodes.clear();
    }

    let leaderships = |verb: &'static str| {
        move |count| match count {
            1 => format!("{verb} the leadership"),
            _ => format!("{verb} {count} leaderships"),
        }
    };
    let snapshots = |count| match count {
        1 => "installed 1 snapshot".to_owned(),
        _ => format!("installed {count} snapshots"),
    };
    let configurations = |count| match count {
        1 => "configuration changed:".to_owned(),
        _ => format!("configuration changed in {count} partitions"),
    };

    let lines = [
        won.line(leaderships("won"), "from", name),
        lost.line(leaderships("lost"), "to", name),
        changed.line(configurations, "voters", name),
        installed.line(snapshots, "from", name),
    ];
    lines.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests;
