//! Logs [`Command::RaiseVersions`] before the first write of a partition that may have lost writes: after a
//! recovery, and after a restore from disk snapshots.

use raft::eraftpb::Entry;

use crate::group::log::GroupLog;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{Term, Version};
use crate::level::Level;
use crate::log_summary::TermRange;
use crate::partition::{Command, EntryPayload, KnownHistory};
use crate::storage::{BootReplica, WriteOp};

/// Appends the raise to the log of a recovery's survivor, and writes the entry in this turn. The sole
/// voter commits its whole log, so no later leader lacks the entry.
///
/// The earlier entries keep the versions that their clients were told. The entry has a term of its own,
/// because the lost leader may have written another one at its index.
pub(crate) fn append_version_raise<R>(
    boot: BootReplica,
    above: Version,
    turn: &mut Turn<'_, R>,
) -> BootReplica {
    let mut log = GroupLog::new(boot.record, boot.progress, boot.tail);
    log.progress.term = Term(log.progress.term.get() + 1);

    let commands = vec![Command::RaiseVersions { above }];
    let entries = vec![Entry {
        index: log.last().next().get(),
        term: log.progress.term.get(),
        data: EntryPayload { commands, ..EntryPayload::default() }.encode().into(),
        context: TermRange::context(turn.incarnation.id),
        ..Entry::default()
    }];
    log.append(&entries);
    turn.write(WriteOp::Append { group: boot.group, entries });

    BootReplica { tail: log.unapplied(), record: log.record, progress: log.progress, ..boot }
}

impl RaftGroup {
    /// Returns whether this leader must raise the versions before it proposes anything else.
    ///
    /// A restore from snapshots stops all nodes, so the partition then joins a new timeline. The entry
    /// that does so has the raise. If only this node has moved to another disk, the timeline is the same.
    pub fn must_raise_versions<R>(&self, turn: &Turn<'_, R>) -> bool {
        let is_older_than_copy =
            self.log().progress.state.wall_ms() < turn.settings.store_copied_ms;
        if !is_older_than_copy
            || turn.level < Level::RAISED_VERSIONS
            || self.group.partition().is_none()
        {
            return false;
        }

        let current = turn.clocks.cluster_time(None, turn.now).map(|time| time.timeline);
        current.is_none() || current != self.last_time_base().map(|base| base.timeline)
    }

    pub fn version_raise<R>(&self, turn: &Turn<'_, R>) -> Command {
        let known = KnownHistory::of([&self.log().progress.state]);
        Command::RaiseVersions { above: known.version_floor(turn.clocks.wall_ms(turn.now)) }
    }
}
