//! The replicas of a host, indexed by group.
//!
//! A turn looks up each replica many times, so every group of the shard has a slot. There are at
//! most thousands of slots, because only the view defines groups.

use crate::group::Replica;
use crate::ids::GroupId;
use crate::shards::Shards;

/// The replicas, in group order.
pub(in crate::node) struct Replicas<R> {
    /// Boxed, because a replica takes several kilobytes.
    slots: Vec<Option<Box<Replica<R>>>>,
    /// Stored separately, so that iterating over awake replicas does not touch the memory of
    /// sleeping replicas.
    asleep: Vec<bool>,
    count: usize,
    shards: u32,
}

impl<R> Replicas<R> {
    pub fn new(shards: Shards) -> Self {
        Self { slots: Vec::new(), asleep: Vec::new(), count: 0, shards: u8::from(shards).into() }
    }

    pub fn get(&self, group: GroupId) -> Option<&Replica<R>> {
        // A peer may name another shard's group that maps to the same slot.
        self.slots.get(self.slot(group))?.as_deref().filter(|it| it.raft.group == group)
    }

    pub fn get_mut(&mut self, group: GroupId) -> Option<&mut Replica<R>> {
        let slot = self.slot(group);
        self.slots.get_mut(slot)?.as_deref_mut().filter(|it| it.raft.group == group)
    }

    /// Inserts a replica, replacing any other replica of its group.
    pub fn insert(&mut self, replica: Replica<R>) {
        let slot = self.slot(replica.raft.group);
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
            self.asleep.resize(slot + 1, false);
        }
        self.count += usize::from(self.slots[slot].replace(Box::new(replica)).is_none());
    }

    /// Removes a replica, which must be awake.
    pub(super) fn remove(&mut self, group: GroupId) -> Option<Box<Replica<R>>> {
        let slot = self.slot(group);
        self.slots.get_mut(slot)?.take_if(|it| it.raft.group == group).inspect(|_| self.count -= 1)
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn iter(&self) -> impl Iterator<Item = &Replica<R>> {
        self.slots.iter().filter_map(|replica| replica.as_deref())
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Replica<R>> {
        self.slots.iter_mut().filter_map(|replica| replica.as_deref_mut())
    }

    /// Iterates over all replicas, starting after `last` and wrapping around, for round-robin work.
    pub fn iter_after(&self, last: GroupId) -> impl Iterator<Item = &Replica<R>> {
        self.slots_after(last).filter_map(|slot| self.slots[slot].as_deref())
    }

    pub fn is_asleep(&self, group: GroupId) -> bool {
        self.asleep.get(self.slot(group)).is_some_and(|is_asleep| *is_asleep)
            && self.get(group).is_some()
    }

    pub(super) fn set_asleep(&mut self, group: GroupId, is_asleep: bool) {
        let slot = self.slot(group);
        self.asleep[slot] = is_asleep;
    }

    pub fn awake(&self) -> impl Iterator<Item = &Replica<R>> {
        let awake = self.slots.iter().zip(&self.asleep).filter(|(_, is_asleep)| !**is_asleep);
        awake.filter_map(|(replica, _)| replica.as_deref())
    }

    pub fn awake_mut(&mut self) -> impl Iterator<Item = &mut Replica<R>> {
        let awake = self.slots.iter_mut().zip(&self.asleep).filter(|(_, is_asleep)| !**is_asleep);
        awake.filter_map(|(replica, _)| replica.as_deref_mut())
    }

    /// Iterates over the awake replicas, in the order of [`Replicas::iter_after`].
    pub fn awake_after(&self, last: GroupId) -> impl Iterator<Item = &Replica<R>> {
        let awake = self.slots_after(last).filter(|slot| !self.asleep[*slot]);
        awake.filter_map(|slot| self.slots[slot].as_deref())
    }

    fn slots_after(&self, last: GroupId) -> impl Iterator<Item = usize> + use<R> {
        let middle = self.slots.len().min(self.slot(last) + 1);
        (middle..self.slots.len()).chain(0..middle)
    }

    fn slot(&self, group: GroupId) -> usize {
        usize::try_from(group.get() / self.shards).expect("usize has at least 32 bits")
    }
}
