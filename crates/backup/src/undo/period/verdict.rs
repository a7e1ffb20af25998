//! Decides what the undo of a period does with one key.

use crate::undo::change::{Live, Record};

/// What is known about a key. A state of `None` means that the key does not exist.
#[derive(Debug, Default)]
pub(super) struct KeyHistory {
    /// The state before the period.
    pub original: Option<Record>,
    /// The last saved state within the period.
    pub at_end: Option<Record>,
    /// The first known state that has all writes of the period.
    pub at_next: Option<Record>,
    pub live: Option<Live>,
    /// The partition's version for `at_end`, if the live versions are comparable.
    pub version_at_end: Option<u64>,
    /// The same for `at_next`, if that is a later state.
    pub version_at_next: Option<u64>,
    /// Whether the key got a value after `at_end`.
    pub was_put: bool,
    /// A time after `at_end` by which the key was deleted or had expired.
    pub removed_ms: Option<u64>,
}

/// The times of the states.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub end_ms: u64,
    pub next_ms: u64,
    pub now_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The key has existed only after the period.
    Unrelated,
    Unchanged,
    Revert,
    /// Like `Revert`, but the original has expired, so the key would be gone by now.
    Outlived,
    /// The key was written again after the period.
    Conflict,
    /// The key was written either just before or just after the end of the period.
    Undecided,
}

impl KeyHistory {
    pub fn verdict(&self, times: Times) -> Verdict {
        let original = self.original.as_ref();
        let live = self.live.as_ref().map(|live| &live.record);

        if !needs_no_write(original, live, times.now_ms) && self.has_changed_around_end(times) {
            return Verdict::Undecided;
        }
        if original.is_none() && self.at_end.is_none() {
            return Verdict::Unrelated;
        }
        if original == self.at_end.as_ref() || original == live {
            return Verdict::Unchanged;
        }

        if self.is_untouched(times.now_ms) {
            let is_outlived = live.is_some() && has_expired(original, times.now_ms);
            return if is_outlived { Verdict::Outlived } else { Verdict::Revert };
        }

        let has_merely_expired = needs_no_write(original, self.at_end.as_ref(), times.end_ms);
        if has_merely_expired || needs_no_write(original, live, times.now_ms) {
            Verdict::Unchanged
        } else if self.was_rewritten_around_end(times) {
            Verdict::Undecided
        } else {
            Verdict::Conflict
        }
    }

    fn has_changed_around_end(&self, times: Times) -> bool {
        !needs_no_write(self.at_end.as_ref(), self.at_next.as_ref(), times.next_ms)
    }

    /// A job that retries writes the same value again, which the states do not show.
    fn was_rewritten_around_end(&self, times: Times) -> bool {
        let Some(version_at_next) = self.version_at_next else { return false };

        match &self.live {
            Some(live) => live.version <= version_at_next,
            None => self.removed_ms.is_some_and(|by_ms| by_ms <= times.next_ms),
        }
    }

    fn is_untouched(&self, now_ms: u64) -> bool {
        if self.was_put {
            return false;
        }

        match (&self.at_end, &self.live) {
            (None, None) => self.removed_ms.is_none(),
            (None, Some(_)) => false,
            // The accident may have been to set a short time to live.
            (Some(at_end), None) => has_expired(Some(at_end), self.removed_ms.unwrap_or(now_ms)),
            (Some(at_end), Some(live)) => {
                live.record == *at_end
                    && self.version_at_end.is_none_or(|version| live.version <= version)
            }
        }
    }
}

/// Returns whether a key goes from the `earlier` state to the `later` state without any write.
fn needs_no_write(earlier: Option<&Record>, later: Option<&Record>, later_ms: u64) -> bool {
    earlier == later || (later.is_none() && has_expired(earlier, later_ms))
}

fn has_expired(record: Option<&Record>, by_ms: u64) -> bool {
    record.and_then(|record| record.expires_at_ms).is_some_and(|at_ms| at_ms <= by_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each state is `-`, or a letter for the value and an optional digit for the expiry. They are at the times 0, 2, 4 and 6.
    fn verdict(states: &str) -> Verdict {
        let mut records = states.split(' ').map(|state| {
            let (value, expiry) = state.split_at(1);
            let record = Record {
                value: value.to_owned().into(),
                content_type: None,
                expires_at_ms: expiry.parse().ok(),
            };
            (value != "-").then_some(record)
        });
        let [original, at_end, at_next, live] = std::array::from_fn(|_| records.next().unwrap());
        let live = live.map(|record| Live { version: 1, record });

        let history = KeyHistory { original, at_end, at_next, live, ..KeyHistory::default() };
        history.verdict(Times { end_ms: 2, next_ms: 4, now_ms: 6 })
    }

    #[test]
    fn only_writes_that_are_certainly_in_the_period_are_reverted() {
        let table: [(Verdict, &[&str]); 6] = [
            (Verdict::Revert, &["a b b b", "a - - -", "- b b b", "a b3 - -"]),
            (Verdict::Outlived, &["a5 b b b", "a1 b b b"]),
            (Verdict::Conflict, &["a b b c", "a b b -", "a5 b b c"]),
            (Verdict::Undecided, &["a a b b", "a a - -", "- - b b", "a b c c", "a5 a5 b b"]),
            (Verdict::Unchanged, &["a a a c", "a a b a", "a3 a3 - -", "a1 - - c", "a5 b b -"]),
            (Verdict::Unrelated, &["- - - c"]),
        ];

        for (expected, cases) in table {
            cases.iter().for_each(|states| assert_eq!(verdict(states), expected, "{states}"));
        }
    }
}
