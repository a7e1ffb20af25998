//! The verdict on what clients saw: is every key linearizable, and was every refusal true.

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

/// By how many milliseconds a value may live shorter or longer than was asked for: clocks drift by 6 % here, and the last
/// word of a node counts that has been silent for ten seconds.
const CLOCK_ERROR_MS: u64 = 1200;

impl World {
    /// I2: per key, reads and writes are linearizable. Looked at once, at the end.
    ///
    /// # Errors
    /// The first contradiction, or a value that was refused and yet stored.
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

    /// The history of a key: what clients saw, and which unknown writes took effect.
    ///
    /// # Errors
    /// A read that saw another value than was stored under its version.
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
                // Nobody heard of this deletion; whose it was cannot be told.
                let did = Did::Delete(slot(effect.version), Expected::Anything);
                history.push(Operation { invoked: 0, returned: NEVER, did });
            }
        }
        history.extend(expiries(effected));
        Ok(history)
    }
}

/// The place of a version in the history: behind each is room for the expiry of its value.
fn slot(version: Version) -> Version {
    Version(2 * version.get())
}

/// Values that nobody overwrote or deleted before the partition's clock had passed their time are gone from then on, as
/// if they had been deleted at that time. Some were proposed so long before they took effect that it was over by then.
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

/// A value expires as long after it was written as its writer asked for.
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

/// What was refused as not applied never takes effect.
fn not_applied_is_true(world: &World, request: &Request) -> Result<(), Violation> {
    for value in &request.refused {
        if let Some(version) = world.oracle.version_of(value) {
            let seen = format!("refused as not applied, yet stored as {version}: {request:?}");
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
