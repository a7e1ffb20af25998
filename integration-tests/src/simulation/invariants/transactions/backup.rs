//! Keeps a continuous backup of a partition, from the events that the watchers make it retain.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::log_summary::AppliedLog;
use kvcore::partition::{ChangeCursor, Continuity, KeyEvent};
use kvcore::{LogIndex, LogPosition, Term};

use super::Applied;
use crate::simulation::report::Violation;

#[derive(Default)]
pub(super) struct ContinuousBackup {
    cursor: Option<ChangeCursor>,
    records: BTreeMap<Bytes, Bytes>,
}

impl ContinuousBackup {
    /// I21: a backup plus its changes equals the cut, or any other later state. Returns the number of changes.
    pub(super) fn i21_changes_lead_to(
        &mut self,
        Applied { partition, state, rows, .. }: Applied<'_>,
    ) -> Result<u64, Violation> {
        // The oracle sees only one history.
        let log = AppliedLog {
            last: LogPosition { index: LogIndex(0), term: Term(0) },
            term_ranges: Vec::new(),
        };
        let now: BTreeMap<_, _> = rows
            .records
            .iter()
            .map(|(key, it)| (key.clone(), state.offset.encoded_to_wall(it.clone())))
            .collect();
        let previous = std::mem::replace(&mut self.cursor, ChangeCursor::at(state, &log));
        let Some(cursor) = previous.filter(|it| it.continuity(state, &log) == Continuity::Complete)
        else {
            self.records = now;
            return Ok(0);
        };
        let (from, to) = KeyEvent::rows_after(cursor.version);
        let mut changes = 0;
        for KeyEvent { key, .. } in
            rows.system.range(from..to).filter_map(|(row, value)| KeyEvent::parse(row, value))
        {
            self.records.remove(&key);
            self.records.extend(now.get(&key).map(|record| (key, record.clone())));
            changes += 1;
        }
        match now
            .keys()
            .chain(self.records.keys())
            .find(|key| now.get(*key) != self.records.get(*key))
        {
            Some(key) => Err(Violation::new(
                "I21",
                format!("the changes of {partition:?} after {cursor} lack {key:?}"),
            )),
            None => Ok(changes),
        }
    }
}
