//! Applies a discard, which is no log entry.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvcore::GroupId;
use kvcore::partition::{KeyEvent, RecordMap};
use kvcore::rebuild::{Rebuilt, RowKey};

use super::{AppliedWrite, KeyChange, Oracle};
use crate::simulation::event_log::log;
use crate::simulation::report::Violation;

impl Oracle {
    /// Continues with the rows that a discard has kept. Each lost key counts as deleted, with the
    /// version that the discard has skipped to, and all events end. Returns the number of lost keys.
    ///
    /// # Errors
    /// I25: a row has changed, or is missing outside the discarded ranges.
    pub fn discard(
        &mut self,
        group: GroupId,
        rebuilt: &Rebuilt,
        rows: RecordMap,
        now: u64,
    ) -> Result<u64, Violation> {
        log(now, format_args!("group {group} discards: {rebuilt:?}"));
        let known = self.groups.get_mut(&group).expect("the oracle tracks every group");
        let index = rebuilt.index.get();
        if index != known.last() {
            let details = format!("{} was applied before {rebuilt:?}", known.last());
            return Err(Violation::new("I25", details));
        }

        let is_lost = |key: &Bytes| {
            let row = RowKey::new(false, key);
            !rows.records.contains_key(key) && rebuilt.discarded.iter().any(|it| it.contains(&row))
        };
        let lost: BTreeMap<_, _> =
            known.rows.records.extract_if(.., |key, _| is_lost(key)).collect();
        known.rows.system.retain(|row, value| KeyEvent::parse(row, value).is_none());
        if known.rows != rows {
            let details = format!("{rebuilt:?} has {rows:?}, not {:?}", known.rows);
            return Err(Violation::new("I25", details));
        }

        let after = known.state.version;
        known.state = rebuilt.state;
        let digest = known.digests.last_mut().expect("the keys were written");
        known.digests_before_discards.push((index, *digest));
        *digest = known.rows.digest(&known.state);

        let version = known.state.version;
        for key in lost.keys() {
            let change = KeyChange { key: key.clone(), stored: None, after, through: version };
            known.changes.push(change);
            self.writes.entry(key.clone()).or_default().push(AppliedWrite {
                version,
                value: None,
                at: now,
                clock_ms: known.state.clock_ms,
                initial_expires_at_ms: None,
                expiry: None,
            });
        }
        Ok(lost.len() as u64)
    }
}
