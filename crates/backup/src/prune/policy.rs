//! Decides which of a cluster's backups a prune keeps.

use std::collections::BTreeSet;

use backup_format::retention::Retention;

use crate::health::State;

#[derive(Debug)]
pub(super) struct Candidate {
    pub name: String,
    /// The recorded start time, and the same limited to the manifest's modification time.
    /// Either clock may have been wrong, so both count.
    pub times_ms: [u64; 2],
    pub state: State,
    /// Damage can pass, as when files return from cold storage.
    pub state_if_intact: State,
}

/// Returns the names of the backups to keep. A worse backup never displaces a better one. If all backups are damaged, each
/// may have what the others lack, so all are kept.
pub(super) fn retained(retention: Retention, backups: &[Candidate]) -> BTreeSet<&str> {
    use State::{Complete, Damaged, Partial, Stale};
    if backups.iter().all(|it| it.state == Damaged) {
        return backups.iter().map(|it| it.name.as_str()).collect();
    }
    let mut kept = BTreeSet::new();
    for (now, if_intact) in [
        (Damaged, Partial),
        (Damaged, Complete),
        (Partial, Partial),
        (Stale, Stale),
        (Complete, Complete),
    ] {
        let as_good: Vec<_> = backups
            .iter()
            .filter(|it| it.state >= now && it.state_if_intact >= if_intact)
            .collect();
        for clock in 0..2 {
            let times_ms: Vec<_> = as_good.iter().map(|it| it.times_ms[clock]).collect();
            kept.extend(
                retention.kept(&times_ms).into_iter().map(|index| as_good[index].name.as_str()),
            );
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the initial of a backup's state, oldest first.
    fn kept(states: &str) -> String {
        let candidate = |(index, letter): (u64, char)| {
            let all = [State::Damaged, State::Partial, State::Stale, State::Complete];
            let state = all.into_iter().find(|it| it.as_str().starts_with(letter)).unwrap();
            let state_if_intact = if state == State::Damaged { State::Complete } else { state };
            Candidate { name: index.to_string(), times_ms: [index; 2], state, state_if_intact }
        };
        let backups: Vec<_> = (0..).zip(states.chars()).map(candidate).collect();
        retained(Retention { last: 1, ..Retention::default() }, &backups).into_iter().collect()
    }

    #[test]
    fn a_worse_backup_never_displaces_a_better_one() {
        assert_eq!(
            ["ccss", "cspd", "dpsc", "dss", "ddd"].map(kept),
            ["13", "0123", "3", "02", "012"]
        );
    }
}
