//! An exact O(n log n) linearizability check for the history of one key.
//!
//! This checker needs no search, because responses carry versions, and a key's versions strictly
//! increase in the order in which its writes took effect (I3). Any legal order therefore sorts the
//! writes by version, and puts a read of version v after the write of v and before the next write.
//! A write together with the reads that observed it is a *slot*; slot 0 is the absent key before
//! its first write. Only real time remains to be checked: if `a` returned before `b` was invoked,
//! `a` must not be ordered after `b`.
//!
//! *Why pairs suffice.* Take the relation "before in slot order, or before in real time". If it is
//! acyclic, it extends to a total order, which is a linearization. Suppose that no pair conflicts:
//! no real-time edge leads from a later slot to an earlier one, or from a read to the write of its
//! own slot. Then the slot never decreases along a cycle, so the cycle lies within one slot. There
//! the write precedes all reads, and the reads are ordered only by real time, which is an interval
//! order and acyclic. So the history is linearizable if and only if no pair conflicts. One sweep in
//! slot order finds such a pair: an operation conflicts if it returned before the latest invocation
//! so far.
//!
//! *Absence.* A read of an absent key has no version. It may belong to slot 0 or to any slot whose
//! write was a deletion. It is optimal to process such reads by invocation time and assign each the
//! earliest slot that real time allows, because an earlier slot never restricts later choices.
//!
//! *Unknown outcomes.* A write without a response may take effect at any time after its invocation.
//! If a read or the log shows that it took effect, the caller passes it with its version, as an
//! operation that never returns. If no effect was observed, the caller may omit it.

use std::collections::BTreeMap;
use std::fmt;

use kvcore::Version;

/// Nanoseconds on a clock that all operations share.
pub type Instant = u64;

/// The return time of an operation that never returned.
pub const NEVER: Instant = Instant::MAX;

/// The precondition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// The write is unconditional.
    Anything,
    Absent,
    Present,
    Version(Version),
}

/// An operation on the key whose effect is known.
#[derive(Clone, Copy, Debug)]
pub struct Operation {
    pub invoked: Instant,
    /// [`NEVER`] if the operation did not return.
    pub returned: Instant,
    pub action: Action,
}

/// The effect of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Put(Version, Expected),
    Delete(Version, Expected),
    /// Observed this version, or `None` if the key was absent. A failed condition also counts as a
    /// read.
    Read(Option<Version>),
}

/// The reason why a history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contradiction(pub String);

impl fmt::Display for Contradiction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

struct Slot {
    write: Option<Operation>,
    absent: bool,
}

/// Checks the history of one key that was absent before its first write.
///
/// # Errors
/// Returns the first violation.
pub fn check(history: &[Operation]) -> Result<(), Contradiction> {
    let slots = slots(history)?;
    let versions: Vec<Version> = slots.keys().copied().collect();
    let slots: Vec<Slot> = slots.into_values().collect();
    check_conditions(&versions, &slots)?;
    let index_of = |version: Version| versions.binary_search(&version).ok();

    // `(slot, is_read, operation)`, so that the write sorts first within its slot.
    let mut assigned: Vec<(usize, bool, Operation)> = Vec::with_capacity(history.len());
    let mut absent_reads = Vec::new();
    for operation in history {
        match operation.action {
            Action::Put(version, _) | Action::Delete(version, _) => {
                let index = index_of(version).expect("every write has its slot");
                assigned.push((index, false, *operation));
            }
            Action::Read(Some(version)) => {
                let index = index_of(version).filter(|index| !slots[*index].absent);
                let Some(index) = index else {
                    return Err(Contradiction(format!(
                        "a read saw version {version}, which nobody wrote: {operation:?}"
                    )));
                };
                assigned.push((index, true, *operation));
            }
            Action::Read(None) => absent_reads.push(*operation),
        }
    }
    assign_absent_reads(absent_reads, &slots, &mut assigned)?;
    sweep(assigned)
}

fn slots(history: &[Operation]) -> Result<BTreeMap<Version, Slot>, Contradiction> {
    let mut slots = BTreeMap::new();
    slots.insert(Version(0), Slot { write: None, absent: true });
    for operation in history {
        let (version, absent) = match operation.action {
            Action::Put(version, _) => (version, false),
            Action::Delete(version, _) => (version, true),
            Action::Read(_) => continue,
        };
        if slots.insert(version, Slot { write: Some(*operation), absent }).is_some() {
            return Err(Contradiction(format!("two writes were given version {version}")));
        }
    }
    Ok(slots)
}

/// Checks the condition of each successful write against the preceding slot.
fn check_conditions(versions: &[Version], slots: &[Slot]) -> Result<(), Contradiction> {
    for (index, slot) in slots.iter().enumerate().skip(1) {
        let Some(write) = slot.write else { continue };
        let (Action::Put(_, expected) | Action::Delete(_, expected)) = write.action else {
            continue;
        };
        let before = &slots[index - 1];
        let holds = match expected {
            Expected::Anything => true,
            Expected::Absent => before.absent,
            Expected::Present => !before.absent,
            Expected::Version(version) => !before.absent && versions[index - 1] == version,
        };
        if !holds {
            return Err(Contradiction(format!(
                "a condition held that was false: {write:?} came after version {}",
                versions[index - 1]
            )));
        }
    }
    Ok(())
}

/// Assigns each read of an absent key the earliest slot that real time allows.
fn assign_absent_reads(
    mut reads: Vec<Operation>,
    slots: &[Slot],
    assigned: &mut Vec<(usize, bool, Operation)>,
) -> Result<(), Contradiction> {
    reads.sort_by_key(|read| read.invoked);
    let mut returned: Vec<(Instant, usize)> =
        assigned.iter().map(|(index, _, operation)| (operation.returned, *index)).collect();
    returned.sort_unstable();
    let mut returned = returned.into_iter().peekable();
    // The slots of assigned reads that had not returned by the current invocation, by return time.
    let mut open: BTreeMap<Instant, usize> = BTreeMap::new();
    let mut floor = 0;
    for read in reads {
        while let Some((_, index)) = returned.next_if(|(at, _)| *at < read.invoked) {
            floor = floor.max(index);
        }
        let later = open.split_off(&read.invoked);
        floor = open.into_values().fold(floor, usize::max);
        open = later;
        let Some(index) = (floor..slots.len()).find(|index| slots[*index].absent) else {
            return Err(Contradiction(format!("a read found nothing where a value was: {read:?}")));
        };
        let latest = open.entry(read.returned).or_insert(index);
        *latest = (*latest).max(index);
        assigned.push((index, true, read));
    }
    Ok(())
}

fn sweep(mut assigned: Vec<(usize, bool, Operation)>) -> Result<(), Contradiction> {
    assigned.sort_by_key(|(index, is_read, operation)| (*index, *is_read, operation.invoked));
    let mut latest: Option<Operation> = None;
    let mut start = 0;
    while start < assigned.len() {
        // Reads of one slot may be in any order, so they are compared only with the preceding
        // operations.
        let same =
            |it: &&(usize, bool, Operation)| (it.0, it.1) == (assigned[start].0, assigned[start].1);
        let end = start + assigned[start..].iter().take_while(same).count();
        for (_, _, operation) in &assigned[start..end] {
            if let Some(before) = latest
                && operation.returned < before.invoked
            {
                return Err(Contradiction(format!(
                    "{operation:?} had returned before {before:?} was invoked, but stands after it"
                )));
            }
        }
        for (_, _, operation) in &assigned[start..end] {
            if latest.is_none_or(|before| before.invoked < operation.invoked) {
                latest = Some(*operation);
            }
        }
        start = end;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
