//! Decides which list of tokens, rate limits and quotas is saved, and which is restored.

use std::collections::HashSet;

use backup_format::access::AccessFile;
use kvapi::access::{AccessList, CurrentAccess, REVOKED_MAX};

pub type SavedList = AccessFile<AccessList>;

/// Returns the file that follows `previous`, or `None` if the current list may be older than that file.
pub fn next_file(previous: Option<&SavedList>, current: &CurrentAccess) -> Option<SavedList> {
    let mut file = SavedList {
        first_saved_ms: current.now_ms,
        saved_ms: current.now_ms,
        revision: current.revision,
        list: current.list.clone(),
    };
    let Some(previous) = previous else { return Some(file) };

    // A confirmed revision can be lower, after all nodes were restored from disk snapshots.
    if !current.confirmed && current.revision < previous.revision {
        return None;
    }
    if previous.list.origins == file.list.origins {
        file.first_saved_ms = previous.first_saved_ms;
    }

    // Such a restore, or a recovery, makes a cluster forget revocations.
    let mut revoked = union(previous.list.revoked.iter().chain(&current.list.revoked));
    revoked.drain(..revoked.len().saturating_sub(REVOKED_MAX));
    file.list.revoked = revoked;
    Some(file)
}

/// Returns the list for a restore of `cluster`'s data from `data_ms`. `family` has the newest file of each
/// related cluster.
///
/// That is the newest list of the cluster or of a successor: a cluster that has copied its access, and has
/// begun to save lists only after the cluster's last sign of life. A copy that ran beside the cluster adds
/// only its revocations, as every related cluster does.
pub fn list_to_restore(family: &[SavedList], cluster: &str, data_ms: u64) -> Option<SavedList> {
    let own = family.iter().find(|file| file.list.cluster_id == cluster);
    let last_seen_ms = own.map_or(data_ms, |own| own.saved_ms.max(data_ms));

    let successors = family.iter().filter(|file| {
        file.list.origins.iter().any(|origin| origin == cluster)
            && file.first_saved_ms >= last_seen_ms
    });
    let mut chosen = successors.max_by_key(|file| file.saved_ms).or(own)?.clone();

    let all_revoked = family.iter().flat_map(|file| &file.list.revoked);
    chosen.list.revoked = union(all_revoked);
    Some(chosen)
}

/// Keeps the first occurrence of each ID.
fn union<'a>(ids: impl Iterator<Item = &'a String>) -> Vec<String> {
    let mut seen = HashSet::new();
    ids.filter(|id| seen.insert(*id)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `line` has a cluster's origins, and then the cluster.
    fn saved(line: &str, (first_saved_ms, saved_ms): (u64, u64), revoked: &str) -> SavedList {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let mut origins = words(line);
        let cluster_id = origins.pop().unwrap();

        let mut list = AccessList::default();
        list.cluster_id = cluster_id;
        list.origins = origins;
        list.revoked = words(revoked);
        SavedList { first_saved_ms, saved_ms, revision: 5, list }
    }

    fn restored(family: &[SavedList], cluster: &str, data_ms: u64) -> String {
        let list = list_to_restore(family, cluster, data_ms).unwrap().list;
        format!("{} without {}", list.cluster_id, list.revoked.join(" "))
    }

    #[test]
    fn an_old_backup_gets_the_list_of_the_newest_successor() {
        let family = [
            saved("a", (0, 10), "1"),
            saved("a b", (20, 30), "1 2"),
            saved("a b c", (40, 50), "3"),
        ];

        assert_eq!(restored(&family, "a", 5), "c without 1 2 3");
        assert_eq!(restored(&family, "b", 25), "c without 1 2 3");
        assert_eq!(list_to_restore(&family, "other", 5), None);
    }

    #[test]
    fn a_copy_that_ran_beside_the_cluster_adds_only_its_revocations() {
        let family = [saved("a", (0, 25), "1"), saved("a b", (20, 30), "2")];
        assert_eq!(restored(&family, "a", 5), "a without 1 2");
        assert_eq!(restored(&family, "b", 30), "b without 1 2");

        let family = [saved("a", (0, 10), ""), saved("a b", (20, 30), "2")];
        assert_eq!(restored(&family, "a", 25), "a without 2");
    }

    #[test]
    fn a_list_that_may_be_older_is_not_saved_and_no_revocation_is_forgotten() {
        let previous = saved("a", (1, 2), "1 2");
        let list = saved("a", (0, 0), "1 3").list;
        let mut current = CurrentAccess::new(list, 4, false, 9);
        assert_eq!(next_file(Some(&previous), &current), None);

        current.confirmed = true;
        let next = next_file(Some(&previous), &current);
        assert_eq!(next, Some(SavedList { revision: 4, ..saved("a", (1, 9), "1 2 3") }));
    }
}
