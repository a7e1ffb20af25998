//! Records the writes that have taken effect on the keys of the single-key clients.

use bytes::Bytes;
use kvcore::partition::{Record, SingleOutcome, WriteOutcome, WriteResult};
use kvcore::{GroupId, Version};

use super::Oracle;
use crate::simulation::report::Violation;

/// A write that took effect.
#[derive(Clone, Debug)]
pub struct AppliedWrite {
    pub version: Version,
    /// The stored value, or `None` for a deletion.
    pub value: Option<Bytes>,
    /// The simulated time at which the write was first applied.
    pub at: u64,
    /// The partition's clock at the write, in Unix milliseconds.
    pub clock_ms: u64,
    /// The expiry time that the write set, in Unix milliseconds.
    pub initial_expires_at_ms: Option<u64>,
    /// The expiry after all later touches.
    pub expiry: Option<Expiry>,
}

/// The course of one TTL. Fields that end in `_ms` are in the partition's time, unless they say otherwise.
#[derive(Clone, Copy, Debug)]
pub struct Expiry {
    pub group: GroupId,
    pub at_ms: u64,
    pub set_at_ms: u64,
    pub set_at_wall_ms: u64,
    /// The simulated time at which the TTL was set.
    pub set_at: u64,
    /// The simulated time at which the partition's time reached `at_ms`.
    pub reached_at: Option<u64>,
    /// How often the partition's time base had changed when the TTL was set.
    pub earlier_time_changes: usize,
}

impl Oracle {
    pub(super) fn record_write(
        &mut self,
        key: Bytes,
        group: GroupId,
        outcome: WriteOutcome,
    ) -> Result<(), Violation> {
        let has_stored_result = matches!(outcome, WriteOutcome::Completed { .. });
        let at = self.groups[&group].first_applied_at.last().copied().unwrap_or(0);
        let Some(SingleOutcome::Completed { result, is_replay }) = outcome.as_single() else {
            return Ok(());
        };
        let (version, stored) = match result {
            WriteResult::Put(version) if !is_replay => (version, true),
            WriteResult::Deleted(version) if !has_stored_result => (version, false),
            WriteResult::Touched(_) => {
                let expires_at_ms =
                    self.current(group, &key).and_then(|record| record.expires_at_ms);
                let expiry = self.expiry(group, &key, expires_at_ms, at);
                let writes = self.writes.get_mut(&key).and_then(|all| all.last_mut());
                let writes = writes.expect("a touched key was written before");
                writes.expiry = expiry;
                return Ok(());
            }
            _ => return Ok(()),
        };

        let clock_ms = self.groups[&group].state.clock_ms;
        let (value, expires_at_ms) = if stored {
            let record = self.groups[&group].rows.records[&key].clone();
            let record = Record::decode(record)
                .map_err(|error| Violation::new("codec", error.to_string()))?;
            let position = (key.clone(), version);
            let before = self.values.insert(record.value.clone(), position);
            if let Some((_, first)) = before.filter(|(other, _)| has_stored_result && *other == key)
            {
                let details = format!("{:?} took effect as {first} and as {version}", record.value);
                return Err(Violation::new("once", details));
            }
            (Some(record.value), record.expires_at_ms)
        } else {
            (None, None)
        };

        let expiry = self.expiry(group, &key, expires_at_ms, at);
        let writes = self.writes.entry(key.clone()).or_default();
        i3_versions_increase(&key, writes.last().map(|last| last.version), version)?;
        writes.push(AppliedWrite {
            version,
            value,
            at,
            clock_ms,
            initial_expires_at_ms: expires_at_ms,
            expiry,
        });
        Ok(())
    }

    /// Returns the TTL that a key has after a write. It is the previous TTL, if the write has kept that.
    fn expiry(&self, group: GroupId, key: &Bytes, at_ms: Option<u64>, now: u64) -> Option<Expiry> {
        let at_ms = at_ms?;
        let previous = self.writes.get(key).and_then(|writes| writes.last()?.expiry);
        let state = &self.groups[&group].state;
        Some(previous.filter(|it| it.at_ms == at_ms).unwrap_or(Expiry {
            group,
            at_ms,
            set_at_ms: state.clock_ms,
            set_at_wall_ms: state.wall_ms(),
            set_at: now,
            reached_at: None,
            earlier_time_changes: self.times(group).changes.len(),
        }))
    }
}

/// I3: a version never decreases or repeats.
fn i3_versions_increase(
    key: &[u8],
    last: Option<Version>,
    version: Version,
) -> Result<(), Violation> {
    if last.is_none_or(|last| last < version) {
        return Ok(());
    }
    Err(Violation::new("I3", format!("key {key:?}: version {version} after {last:?}")))
}
