//! Finds the groups of pipelined commands that are cheaper to execute together.
//!
//! A group takes effect at one instant, so nobody can see its commands out of order. The plan affects
//! only speed: if a group fails without effect, its commands run one by one.

pub(crate) mod unit;

use std::collections::BTreeSet;
use std::ops::Range;

use placement::{PartitionId, share_tag};

use crate::operation::Operation;
pub use crate::transaction::MEAN_REPLY_BYTES_MAX;
pub use unit::{Unit, group_replies, group_transaction};

/// A group of reads takes two round trips to each leader.
const REMOTE_READS_MIN: usize = 6;
/// A group on one tag takes one commit, and a hop to another thread.
const ONE_TAG_COMMITS_MIN: usize = 3;
/// A transaction takes a round trip and three commits in a row.
const TRANSACTION_COMMITS_MIN: usize = 8;
/// A transaction locks the keys that it reads too, so one in this many commands must write.
const COMMANDS_PER_COMMIT_MAX: usize = 4;
/// In each partition, a transaction takes the CPU time of about this many single writes.
const COMMITS_PER_PARTITION: usize = 3;

/// A unit that may join a group.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub unit: Unit,
    pub partition: PartitionId,
    /// Whether another node leads the partition.
    pub is_remote: bool,
}

/// When writes to different tags may share a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcrossTags {
    Never,
    /// Only if that saves CPU time.
    IfCheaper,
    IfFaster,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupKind {
    Reads,
    OneTag,
    Transaction,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    pub kind: GroupKind,
    pub commands: Range<usize>,
}

/// Returns the groups among consecutive commands, in order.
#[must_use]
pub fn plan(commands: &[Candidate], across_tags: AcrossTags) -> Vec<Group> {
    if should_share_transaction(commands, across_tags) {
        return vec![Group { kind: GroupKind::Transaction, commands: 0..commands.len() }];
    }

    let mut groups = Vec::new();
    let mut start = 0;
    let mut planned = 0;
    for run in commands.chunk_by(have_one_tag) {
        let end = start + run.len();
        if commits(run) >= ONE_TAG_COMMITS_MIN {
            plan_reads(&commands[planned..start], planned, &mut groups);
            groups.push(Group { kind: GroupKind::OneTag, commands: start..end });
            planned = end;
        }
        start = end;
    }

    plan_reads(&commands[planned..], planned, &mut groups);
    groups
}

fn should_share_transaction(commands: &[Candidate], across_tags: AcrossTags) -> bool {
    if commits(commands) * COMMANDS_PER_COMMIT_MAX < commands.len() {
        return false;
    }

    let commits_of_tag = |run| match commits(run) {
        ONE_TAG_COMMITS_MIN.. => 1,
        commits => commits,
    };
    let saved: usize = commands.chunk_by(have_one_tag).map(commits_of_tag).sum();

    match across_tags {
        _ if saved < TRANSACTION_COMMITS_MIN => false,
        AcrossTags::Never => false,
        AcrossTags::IfCheaper => {
            let partitions: BTreeSet<_> =
                commands.iter().map(|command| command.partition).collect();
            saved >= partitions.len() * COMMITS_PER_PARTITION
        }
        AcrossTags::IfFaster => true,
    }
}

fn plan_reads(commands: &[Candidate], mut start: usize, groups: &mut Vec<Group>) {
    for run in commands.chunk_by(|one, next| one.unit.is_plain_read() && next.unit.is_plain_read())
    {
        let end = start + run.len();
        if run.iter().filter(|command| command.is_remote).count() >= REMOTE_READS_MIN {
            groups.push(Group { kind: GroupKind::Reads, commands: start..end });
        }
        start = end;
    }
}

/// Returns how many commits the commands take without a group. A transaction counts even if it only
/// reads, because it takes a round of its own.
fn commits(commands: &[Candidate]) -> usize {
    let entries = commands.chunk_by(|one, next| {
        let operations = one.unit.operation().zip(next.unit.operation());
        operations.is_some_and(|(one, next)| share_entry(one, next))
    });
    entries.filter(|entry| !entry[0].unit.is_plain_read()).count()
}

fn have_one_tag(one: &Candidate, other: &Candidate) -> bool {
    one.partition == other.partition && share_tag(&one.unit.key, &other.unit.key)
}

/// Returns whether two consecutive commands share a log entry even without a group.
#[must_use]
pub fn share_entry(one: &Operation, other: &Operation) -> bool {
    one.is_one_write() && other.is_one_write() && one.key == other.key
}

#[cfg(test)]
mod tests {
    use super::unit::tests::units;
    use super::*;

    /// Plans `count` commands of each pattern. `#` is the command's number, and sets its partition.
    fn groups(patterns: &[(&str, u32)], across_tags: AcrossTags) -> Vec<(GroupKind, Range<usize>)> {
        let mut commands = Vec::new();
        for &(pattern, count) in patterns {
            for number in 0..count {
                let line = pattern.replace('#', &number.to_string());
                let unit = units(&[&line]).remove(0);
                let partition =
                    PartitionId::new(if pattern.contains(" k#") { number % 16 } else { 0 });
                commands.push(Candidate { unit, partition, is_remote: true });
            }
        }
        plan(&commands, across_tags).into_iter().map(|group| (group.kind, group.commands)).collect()
    }

    #[test]
    fn short_pipelines_and_series_on_one_key_have_no_groups() {
        for pattern in [("set k# v", 7), ("get k#", 5), ("hset h # v", 2), ("incr n", 100)] {
            assert_eq!(groups(&[pattern], AcrossTags::IfFaster), [], "{pattern:?}");
        }
    }

    #[test]
    fn a_busy_node_uses_a_transaction_only_for_several_writes_per_partition() {
        assert_eq!(
            groups(&[("set k# v", 16)], AcrossTags::IfFaster),
            [(GroupKind::Transaction, 0..16)]
        );
        assert_eq!(groups(&[("set k# v", 16)], AcrossTags::IfCheaper), []);
        assert_eq!(
            groups(&[("del k#", 48)], AcrossTags::IfCheaper),
            [(GroupKind::Transaction, 0..48)]
        );
    }

    #[test]
    fn scripts_join_the_groups_of_other_commands() {
        let one_tag = [("eval code 1 {t}", 2), ("get {t}#", 1), ("eval_ro code 1 {t}#", 2)];
        assert_eq!(groups(&one_tag, AcrossTags::IfFaster), [(GroupKind::OneTag, 0..5)]);

        let many_tags = [("eval code 1 k#", 16)];
        assert_eq!(groups(&many_tags, AcrossTags::IfFaster), [(GroupKind::Transaction, 0..16)]);
        assert_eq!(groups(&many_tags, AcrossTags::Never), []);
    }

    #[test]
    fn tags_and_reads_are_grouped_without_transactions() {
        let patterns = [("set k# v", 20), ("get k#", 10), ("set {t}# v", 5), ("get k#", 6)];
        let expected =
            [(GroupKind::Reads, 20..30), (GroupKind::OneTag, 30..35), (GroupKind::Reads, 35..41)];
        assert_eq!(groups(&patterns, AcrossTags::Never), expected);
    }
}
