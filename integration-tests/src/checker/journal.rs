//! Checks the atomicity of batches.
//!
//! A journal is a set of keys with one tag that clients write only together, in atomic batches.
//! Each batch appends an entry to two lists and increments a counter. The keys therefore show which
//! entries took effect, in what order, and how many times.

use bytes::Bytes;
use kvcore::Version;

use super::versioned::{self, Action, Expected, Operation};

/// Number of keys in a journal: two lists and a counter of their entries.
pub const PARTS: usize = 3;
/// Index of the counter among these keys.
pub const COUNT: usize = 2;

/// Returns the key of one part of a journal.
pub fn key(tag: &[u8], part: usize) -> Bytes {
    [tag, format!("/{part}").as_bytes()].concat().into()
}

/// Returns the bytes to append for an entry.
pub fn entry(number: u64) -> Bytes {
    Bytes::from(format!("{number},"))
}

/// The final state of a journal.
#[derive(Clone, Debug)]
pub struct Journal {
    entries: Vec<Bytes>,
}

/// An operation on a journal.
#[derive(Clone, Debug)]
pub enum Call {
    /// An attempt to append this entry.
    Append(Bytes, Outcome),
    /// A read of one part that returned this value. An absent key reads as empty.
    Read(usize, Bytes),
}

/// The outcome of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The entry was appended.
    Appended,
    /// The entry was not appended, and never will be.
    Rejected,
    Unknown,
}

impl Journal {
    /// Builds a journal from the final values of its keys.
    ///
    /// # Errors
    /// Fails if the values contradict each other, or if an entry took effect twice.
    pub fn of(values: &[Bytes; PARTS]) -> Result<Self, String> {
        let [list, second_list, count] = values;
        let entries = entries(list);
        if list != second_list || parse_count(count) != Some(entries.len()) {
            return Err(format!(
                "only a part took effect: {list:?}, {second_list:?}, counted {count:?}"
            ));
        }
        let mut distinct = entries.clone();
        distinct.sort_unstable();
        distinct.dedup();
        if distinct.len() < entries.len() {
            return Err(format!("an entry took effect twice: {entries:?}"));
        }
        Ok(Self { entries })
    }

    /// Returns the position of an entry, counting from 1.
    #[must_use]
    pub fn position(&self, entry: &Bytes) -> Option<u64> {
        let position = self.entries.iter().position(|other| other == entry)?;
        Some(position as u64 + 1)
    }

    /// Checks that the calls are linearizable. Each item is `(invocation time, return time, call)`.
    ///
    /// # Errors
    /// Returns a description of the first violation.
    pub fn check(&self, calls: impl IntoIterator<Item = (u64, u64, Call)>) -> Result<(), String> {
        let mut history = Vec::new();
        for (invoked, returned, call) in calls {
            let operation = match &call {
                Call::Append(entry, outcome) => match (self.position(entry), outcome) {
                    (Some(position), Outcome::Appended | Outcome::Unknown) => {
                        let action = Action::Put(Version(position), Expected::Anything);
                        let is_known = *outcome == Outcome::Appended;
                        let returned = if is_known { returned } else { versioned::NEVER };
                        Operation { invoked, returned, action }
                    }
                    (None, Outcome::Rejected | Outcome::Unknown) => continue,
                    (Some(_), Outcome::Rejected) => {
                        return Err(format!("rejected as a whole, yet it took effect: {call:?}"));
                    }
                    (None, Outcome::Appended) => {
                        return Err(format!("acknowledged, yet it is not there: {call:?}"));
                    }
                },
                Call::Read(part, value) => {
                    let length = match *part {
                        COUNT => parse_count(value),
                        _ => Some(entries(value))
                            .filter(|seen| self.entries.starts_with(seen))
                            .map(|seen| seen.len()),
                    };
                    let Some(length) = length else {
                        let last = self.entries.last();
                        return Err(format!("{call:?} is no beginning of what ends in {last:?}"));
                    };
                    let version = (length > 0).then_some(Version(length as u64));
                    Operation { invoked, returned, action: Action::Read(version) }
                }
            };
            history.push(operation);
        }
        versioned::check(&history).map_err(|contradiction| contradiction.to_string())
    }
}

fn entries(list: &[u8]) -> Vec<Bytes> {
    list.split_inclusive(|byte| *byte == b',').map(Bytes::copy_from_slice).collect()
}

/// Parses the stored counter. An absent key counts as 0.
fn parse_count(number: &[u8]) -> Option<usize> {
    if number.is_empty() {
        return Some(0);
    }
    std::str::from_utf8(number).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn journal(list: &str, second_list: &str, count: &str) -> Result<Journal, String> {
        Journal::of(
            &[list, second_list, count].map(|value| Bytes::copy_from_slice(value.as_bytes())),
        )
    }

    fn read(part: usize, value: &'static str) -> Call {
        Call::Read(part, Bytes::from_static(value.as_bytes()))
    }

    #[test]
    fn entries_take_effect_atomically_and_once() {
        journal("", "", "").unwrap();
        journal("7,8,", "7,8,", "2").unwrap();
        for (list, second_list, count) in [("7,8,", "7,", "2"), ("7,", "7,", "2"), ("7,", "7,", "")]
        {
            assert!(journal(list, second_list, count).unwrap_err().contains("only a part"));
        }
        assert!(journal("7,8,7,", "7,8,7,", "3").unwrap_err().contains("twice"));
    }

    #[test]
    fn the_calls_must_be_linearizable() {
        let journal = journal("7,8,", "7,8,", "2").unwrap();
        let append = |number, outcome| Call::Append(entry(number), outcome);
        let valid = [
            (0, 10, append(7, Outcome::Appended)),
            (0, 10, append(9, Outcome::Rejected)),
            (5, 15, append(8, Outcome::Unknown)),
            (20, 30, read(0, "7,")),
            (40, 50, read(COUNT, "2")),
        ];
        journal.check(valid.clone()).unwrap();
        for (invalid, reason) in [
            (read(1, "7,"), "had returned before"),
            (read(1, ""), "found nothing"),
            (read(1, "8,"), "no beginning"),
            (read(COUNT, "3"), "nobody wrote"),
            (append(9, Outcome::Appended), "not there"),
            (append(8, Outcome::Rejected), "rejected as a whole"),
        ] {
            let calls = valid.iter().cloned().chain([(60, 70, invalid)]);
            let seen = journal.check(calls).unwrap_err();
            assert!(seen.contains(reason), "{seen} does not contain {reason:?}");
        }
    }
}
