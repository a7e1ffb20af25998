//! Counts and examples of what an undo finds.

use kvapi::words;
use serde::Serialize;

use super::change::Change;

const EXAMPLES_MAX: usize = 5;
const EXAMPLE_CHARACTERS_MAX: usize = 80;

/// A number of keys, with the first few in printable form.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Tally {
    pub count: u64,
    pub examples: Vec<String>,
}

/// How the live keys differ from the wanted state.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Preview {
    /// Keys that no longer exist.
    pub missing: Tally,
    /// Keys with another value, content type or expiry.
    pub changed: Tally,
    /// Keys that were created since.
    pub new: Tally,
    /// Keys whose wanted state has expired.
    pub expired: Tally,
    /// Keys to delete, because the value that they would get back has expired.
    pub outlived: Tally,
    /// Keys that changed between two recovery points, either before or after the end of the period.
    pub undecided: Tally,
    /// Keys that were written after the period or the undo that is reverted.
    pub rewritten: Tally,
    pub unchanged: u64,
    /// Number of records in the damaged ranges that were skipped, whatever their keys.
    pub records_lost: u64,
}

impl Tally {
    pub(super) fn add(&mut self, key: &[u8]) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(words::shortened(&words::printable(key), EXAMPLE_CHARACTERS_MAX));
        }
    }
}

impl Preview {
    pub(super) fn add(&mut self, change: &Change) {
        match (&change.before, &change.after) {
            (None, _) => self.missing.add(&change.key),
            (Some(_), Some(_)) => self.changed.add(&change.key),
            (Some(_), None) => self.new.add(&change.key),
        }
    }
}
