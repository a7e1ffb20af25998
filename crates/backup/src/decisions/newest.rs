//! Decides what a command without a name or a time reads: the newest complete state, unless a newer backup is incomplete.
//!
//! Such a backup may have the last copy of recent writes, or almost nothing. Only the operator can tell.

use super::order::Stamp;

/// Why a backup is not a complete state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    Partial,
    Stale,
    MaySplitTransactions,
    /// The manifest is corrupt, or has a newer format.
    Unreadable,
}

#[derive(Clone, Debug)]
pub struct IncompleteBackup {
    pub name: String,
    pub flaw: Flaw,
    pub stamp: Stamp,
}

/// Returns the backup that keeps the newest complete state from being the default. `incomplete` is oldest first.
pub fn rival<'a>(
    complete: Option<&Stamp>,
    incomplete: &'a [IncompleteBackup],
) -> Option<&'a IncompleteBackup> {
    // The versions of an incomplete backup can be low however new it is, so they must not outvote the
    // cluster's clock.
    let is_newer = |backup: &IncompleteBackup, complete: &Stamp| {
        backup.stamp.began_ms > complete.began_ms || backup.stamp.is_newer_than(complete)
    };
    incomplete.iter().rfind(|backup| complete.is_none_or(|complete| is_newer(backup, complete)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp((began_ms, written_ms, version): (u64, u64, u64)) -> Stamp {
        Stamp { began_ms, written_ms, versions: vec![version] }
    }

    fn rival_of(complete: Option<(u64, u64, u64)>, stale: &[(u64, u64, u64)]) -> Option<String> {
        let backup = |(index, times): (usize, &(u64, u64, u64))| IncompleteBackup {
            name: index.to_string(),
            flaw: Flaw::Stale,
            stamp: stamp(*times),
        };
        let incomplete: Vec<_> = stale.iter().enumerate().map(backup).collect();
        rival(complete.map(stamp).as_ref(), &incomplete).map(|backup| backup.name.clone())
    }

    #[test]
    fn an_incomplete_backup_is_a_rival_only_if_it_is_newer() {
        let cases = [
            ("newer, from a replica that is far behind", (20, 20, 1), true),
            ("newer, in a copy of the target", (20, 5, 1), true),
            ("newer, after the cluster's clock was set back", (5, 20, 20), true),
            ("older", (5, 5, 5), false),
            ("older, but finished later", (5, 20, 5), false),
        ];
        for (case, stale, is_rival) in cases {
            assert_eq!(rival_of(Some((10, 10, 10)), &[stale]).is_some(), is_rival, "{case}");
        }
    }

    #[test]
    fn without_a_complete_state_the_newest_incomplete_backup_is_named() {
        assert_eq!(rival_of(None, &[(1, 1, 1), (2, 2, 2)]).as_deref(), Some("1"));
        assert_eq!(rival_of(None, &[]), None);
    }
}
