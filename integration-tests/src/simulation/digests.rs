//! Computes digests. Those of large partitions take many steps, one digest at a time on each node.

use kvcore::partition::{PartitionDigest, PartitionState};
use kvcore::{Event, Generation, GroupId, LogIndex};
use placement::PartitionBits;

use super::profile::{MILLIS, SECONDS};
use super::world::{SimEvent, World};

/// Digests per thousand that outlast pauses and elections, in profiles with slow messages.
const SLOW_PER_MILLE: u64 = 200;

/// A digest that the core has requested, and has not cancelled.
#[derive(Debug)]
pub struct WantedDigest {
    group: GroupId,
    index: LogIndex,
    /// `None` if the data is damaged.
    digest: Option<PartitionDigest>,
    since: u64,
    seconds_left: u64,
}

impl World {
    pub(super) fn compute_digest(
        &mut self,
        number: usize,
        (group, index): (GroupId, LogIndex),
        generation: Generation,
        state: &PartitionState,
    ) {
        let partition = group.partition().expect("group 0 has no digest");
        self.note_digest(number, group, index);
        let bits = PartitionBits::new(self.setup.partition_bits).expect("few partitions");
        let disk = &self.nodes[number].disk;
        let mut digest = disk.partition_digest(partition, generation, state, bits);

        if self.setup.faults.corrupt_digest {
            // Each node corrupts a different range, so that no two digests match.
            digest = digest.with_a_difference_in(number);
        }
        let is_damaged = disk.is_damaged(partition);
        if is_damaged {
            let reason = "checksum mismatch".to_owned();
            let generation = Some(generation);
            self.deliver(number, Event::DataUnreadable { group, generation, reason });
        }

        self.cancel_digest(number, group);
        let digest = (!is_damaged).then_some(digest);
        let seconds_left = self.setup.large.map_or(0, |large| large.digest_seconds);
        if let Some(process) = &mut self.nodes[number].process {
            process.digests.push(WantedDigest {
                group,
                index,
                digest,
                since: self.now,
                seconds_left,
            });
        }

        let may_be_slow = self.setup.profile.slow_per_mille > 0 && !self.is_healing;
        let is_slow = may_be_slow && self.rng.chance(SLOW_PER_MILLE);
        let delay = if is_slow { 100 * MILLIS..2 * SECONDS } else { MILLIS..20 * MILLIS };
        let delay = self.rng.within(&delay);
        let incarnation = self.nodes[number].incarnation;
        self.after(delay, SimEvent::Digest { node: number, incarnation, group, index });
    }

    pub(super) fn cancel_digest(&mut self, number: usize, group: GroupId) {
        if let Some(process) = &mut self.nodes[number].process {
            process.digests.retain(|it| it.group != group);
        }
    }

    /// Reports a digest that is complete, or continues it for another second.
    pub(super) fn continue_digest(&mut self, number: usize, group: GroupId, index: LogIndex) {
        let incarnation = self.nodes[number].incarnation;
        let read_delay = self.nodes[number].slowness.read;
        let Some(process) = &mut self.nodes[number].process else { return };
        let is_match = |it: &WantedDigest| it.group == group && it.index == index;
        let Some(position) = process.digests.iter().position(is_match) else { return };

        // A read that hangs returns when the node is cured.
        let hangs_for = (process.digests[position].since + read_delay).saturating_sub(self.now);
        if hangs_for > 0 {
            let step = SimEvent::Digest { node: number, incarnation, group, index };
            self.after(hangs_for.min(SECONDS), step);
            return;
        }

        if process.digests[position].seconds_left == 0 {
            let digest = process.digests.remove(position).digest;
            self.deliver(number, Event::DigestComputed { group, index, digest });
            return;
        }

        if position == 0 {
            process.digests[position].seconds_left -= 1;
            self.counters.digest_seconds += 1;
        }
        self.after(SECONDS, SimEvent::Digest { node: number, incarnation, group, index });
    }
}
