//! The groups that wait to be driven.

use crate::ids::GroupId;

/// A set of groups that have a replica. Nearly every event inserts one, so it is sorted only when it is emptied.
#[derive(Debug, Default)]
pub(super) struct DirtyGroups {
    groups: Vec<GroupId>,
    /// Indexed by group.
    is_dirty: Vec<bool>,
}

impl DirtyGroups {
    pub fn insert(&mut self, group: GroupId) {
        if self.is_dirty.len() <= index(group) {
            self.is_dirty.resize(index(group) + 1, false);
        }
        if !std::mem::replace(&mut self.is_dirty[index(group)], true) {
            self.groups.push(group);
        }
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.is_dirty.get(index(group)) == Some(&true)
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Empties the set. Returns its groups in order, starting after `last` and wrapping around.
    pub fn take_after(&mut self, last: GroupId) -> Vec<GroupId> {
        let mut groups = self.groups.split_off(0);
        for group in &groups {
            self.is_dirty[index(*group)] = false;
        }

        groups.sort_unstable_by_key(|group| (*group <= last, *group));
        groups
    }
}

fn index(group: GroupId) -> usize {
    usize::try_from(group.get()).expect("usize has at least 32 bits")
}
