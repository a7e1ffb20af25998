//! Log entries that raft-rs wants and that are no longer in memory.

use std::collections::BTreeMap;

use raft::eraftpb::Entry;

use super::log::WantedEntries;
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::event::Effect;
use crate::ids::LogIndex;

/// Followers that may wait for entries from one place; more than a group has.
const FETCH_WAITERS_MAX: usize = 16;

/// Reads of the log that the shell has yet to complete.
#[derive(Debug, Default)]
pub(crate) struct LogFetches {
    /// Who waits, by the first index of the read.
    waiting: BTreeMap<LogIndex, Vec<WantedEntries>>,
}

impl LogFetches {
    pub fn start_wanted<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        for wanted in raft.log().take_wanted_entries() {
            let low = wanted.low;
            let waiting = self.waiting.entry(low).or_default();
            if waiting.is_empty() {
                turn.effects.push(Effect::FetchEntries {
                    group: raft.group,
                    low,
                    high: wanted.high,
                    bytes_max: wanted.bytes_max,
                });
            }
            if waiting.len() < FETCH_WAITERS_MAX {
                waiting.push(wanted);
            }
        }
    }

    /// Entries came from disk: raft-rs asks for them again and finds them.
    pub fn fetched(&mut self, raft: &mut RaftGroup, low: LogIndex, entries: Vec<Entry>) {
        let Some(waiting) = self.waiting.remove(&low) else { return };
        if entries.is_empty() {
            return;
        }
        raft.raw.mut_store().lend(low, entries);
        for wanted in waiting {
            raft.raw.on_entries_fetched(wanted.context);
        }
        raft.raw.mut_store().end_loan();
    }
}
