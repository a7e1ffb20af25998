//! Checks the clients' history: every key is linearizable, and no rejected write took effect.

use bytes::Bytes;
use kvcore::Version;
use kvcore::partition::{Condition, Lifetime, WriteOutcome};

use super::oracle::Effected;
use crate::checker::versioned::{self, Did, Expected, NEVER, Operation};
use crate::simulation::clients::{Answer, Request, Wish};
use crate::simulation::node::EPOCH_MS;
use crate::simulation::profile::MILLIS;
use crate::simulation::report::Violation;
use crate::simulation::world::World;

/// The tolerance for expiry times, in either direction. Simulated clocks drift by up to 6%, and a node's last clock reading still counts after ten seconds of silence.
const CLOCK_ERROR_MS: u64 = 1200;

impl World {
    /// I2: reads and writes are linearizable per key. Checked once, at the end of a run.
    ///
    /// # Errors
    /// The first contradiction, or a rejected value that was stored.
    pub fn i2_every_key_is_linearizable(&self) -> Result<(), Violation> {
        for request in &self.requests {
            not_applied_is_true(self, request)?;
        }
        for (number, key) in self.keys.iter().enumerate() {
            if key.is_journal {
                self.i2_journal_is_linearizable(number)?;
                continue;
            }
            let history = self.history_of(number)?;
            versioned::check(&history).map_err(|contradiction| {
                let key = String::from_utf8_lossy(&key.bytes);
                Violation::new("I2", format!("{key}: {contradiction}"))
            })?;
        }
        Ok(())
    }

    /// Returns the history of a key: the operations that clients observed, and the writes with an unknown outcome that took effect.
    ///
    /// # Errors
    /// If a read returned a value other than the one stored under its version, or a value has the wrong expiry time.
    pub fn history_of(&self, key: usize) -> Result<Vec<Operation>, Violation> {
        let effected = self.oracle.effected(&self.keys[key].bytes);
        let mut history = Vec::new();
        let mut deletions: Vec<Version> = Vec::new();
        for request in self.requests.iter().filter(|request| request.key == key) {
            let did = match (request.wish, &request.answer) {
                (Wish::Put(condition), Some(Answer::Written(WriteOutcome::Put(version)))) => {
                    it_lives_as_long_as_asked_for(request, effected, *version)?;
                    Did::Put(slot(*version), expected(condition))
                }
                (
                    Wish::Delete(condition),
                    Some(Answer::Written(WriteOutcome::Deleted(version))),
                ) => {
                    deletions.push(*version);
                    Did::Delete(slot(*version), expected(condition))
                }
                (_, Some(Answer::Written(WriteOutcome::ConditionFailed(version)))) => {
                    Did::Read(version.map(slot))
                }
                (_, Some(Answer::Touched(version))) => Did::Read(version.map(slot)),
                (Wish::Put(condition), Some(Answer::Unknown)) => {
                    match self.oracle.version_of(&request.value) {
                        Some(version) => Did::Put(slot(version), expected(condition)),
                        None => continue,
                    }
                }
                (Wish::Read, Some(Answer::Saw(read))) => {
                    if let Some(found) = read {
                        a_version_names_one_value(effected, found.version, &found.value)?;
                    }
                    Did::Read(read.as_ref().map(|found| slot(found.version)))
                }
                _ => continue,
            };
            history.push(Operation { invoked: request.invoked, returned: request.returned, did });
        }
        for effect in effected.iter().filter(|effect| effect.value.is_none()) {
            if !deletions.contains(&effect.version) {
                // No client saw this deletion acknowledged, so it cannot be attributed to a request.
                let did = Did::Delete(slot(effect.version), Expected::Anything);
                history.push(Operation { invoked: 0, returned: NEVER, did });
            }
        }
        history.extend(expiries(effected));
        Ok(history)
    }
}

/// Maps a version to its slot in the history. The odd slot after it is reserved for the value's expiry.
fn slot(version: Version) -> Version {
    Version(2 * version.get())
}

/// Models expiry as a deletion at the expiry time, for each value that was not overwritten or deleted before the partition's clock reached that time. A write can be applied so late that its value has already expired.
fn expiries(effected: &[Effected]) -> impl Iterator<Item = Operation> {
    effected.iter().enumerate().filter_map(|(place, effect)| {
        let ends_ms = effect.ends_ms?;
        if effected.get(place + 1).is_some_and(|next| next.clock_ms < ends_ms) {
            return None;
        }
        let moment = |unix_ms: u64| unix_ms.saturating_sub(EPOCH_MS) * MILLIS;
        let gone = Version(slot(effect.version).get() + 1);
        let did = Did::Delete(gone, Expected::Version(slot(effect.version)));
        let invoked = moment(ends_ms - CLOCK_ERROR_MS);
        let returned = moment(ends_ms).max(effect.ends_since) + CLOCK_ERROR_MS * MILLIS;
        Some(Operation { invoked, returned, did })
    })
}

/// Checks that a value's expiry time is its write time plus the requested TTL.
fn it_lives_as_long_as_asked_for(
    request: &Request,
    effected: &[Effected],
    version: Version,
) -> Result<(), Violation> {
    let Lifetime::Millis(millis) = request.lifetime else { return Ok(()) };
    let effect = effected.iter().find(|effect| effect.version == version);
    let ends_ms = effect.and_then(|effect| effect.ends_first_ms).unwrap_or(0);
    let from_ms = EPOCH_MS + request.invoked / MILLIS + millis;
    let to_ms = EPOCH_MS + request.returned / MILLIS + millis;
    if (from_ms - CLOCK_ERROR_MS..=to_ms + CLOCK_ERROR_MS).contains(&ends_ms) {
        return Ok(());
    }
    let seen = format!("expires at {ends_ms}, not from {from_ms} to {to_ms}: {request:?}");
    Err(Violation::new("expiry", seen))
}

fn expected(condition: Condition) -> Expected {
    match condition {
        Condition::Always => Expected::Anything,
        Condition::Absent => Expected::Absent,
        Condition::Present => Expected::Present,
        Condition::Unchanged(_) => panic!("simulated clients compare only versions"),
        Condition::Version(version) => Expected::Version(slot(version)),
    }
}

/// Checks that an attempt that was rejected as not applied never takes effect.
fn not_applied_is_true(world: &World, request: &Request) -> Result<(), Violation> {
    for value in &request.refused {
        if let Some(version) = world.oracle.version_of(value) {
            let seen = format!("rejected as not applied, but stored as {version}: {request:?}");
            return Err(Violation::new("not_applied", seen));
        }
    }
    Ok(())
}

fn a_version_names_one_value(
    effected: &[Effected],
    version: Version,
    value: &Bytes,
) -> Result<(), Violation> {
    let found = effected.iter().find(|effect| effect.version == version);
    if found.is_some_and(|effect| effect.value.as_ref() == Some(value)) {
        return Ok(());
    }
    Err(Violation::new("I2", format!("a read saw {value:?} as {version}, which is {found:?}")))
}
