//! When followers apply committed entries, and which steps the write path skips.

use std::time::Duration;

use super::harness::Trio;
use super::{PARTITION, group, put, with_leader};
use crate::event::{Effect, Event};
use crate::message::PeerMessage;
use crate::partition::Command;

/// A cluster whose clock is frozen, so that no heartbeat is sent.
struct Frozen {
    trio: Trio,
    leader: usize,
    follower: usize,
}

impl Frozen {
    fn new() -> Self {
        let (mut trio, leader) = with_leader(0);
        trio.run_for(Duration::from_millis(650));
        Self { trio, leader, follower: (leader + 1) % 3 }
    }

    fn commit(&mut self, command: Command) {
        let request = self.trio.send(self.leader, |reply| Event::write(PARTITION, command, reply));
        (0..6).for_each(|_| self.trio.step_by(Duration::ZERO));
        assert!(self.trio.reply(request).is_some());
    }

    /// Writes `writes` values, and returns the follower's largest apply lag after any of them.
    fn lag_after(&mut self, writes: usize, value: &str) -> u64 {
        let write = |_| {
            self.commit(put("k", value));
            self.lag()
        };
        (0..writes).map(write).max().expect("there was a write")
    }

    fn lag(&self) -> u64 {
        self.trio.applied(self.leader, group()).get()
            - self.trio.applied(self.follower, group()).get()
    }
}

#[test]
fn a_follower_applies_writes_with_the_next_heartbeat() {
    let mut frozen = Frozen::new();
    assert_eq!(frozen.lag_after(8, "v"), 8);
    frozen.trio.run_for(Duration::from_millis(250));
    assert_eq!(frozen.lag(), 0);
}

#[test]
fn deferred_entries_are_bounded_in_count_and_bytes() {
    assert_eq!(Frozen::new().lag_after(50, "v"), 16);
    assert_eq!(Frozen::new().lag_after(10, &"v".repeat(10 << 10)), 4);
}

#[test]
fn a_follower_that_is_read_from_defers_nothing() {
    let mut frozen = Frozen::new();
    frozen.trio.gate(frozen.follower, group()).note_reader();
    // The follower learns of each commit with the next entry.
    assert_eq!(frozen.lag_after(8, "v"), 1);
}

#[test]
fn commands_other_than_writes_are_applied_without_deferral() {
    let mut frozen = Frozen::new();
    frozen.lag_after(4, "v");
    frozen.commit(Command::Tick);
    assert_eq!(frozen.lag_after(1, "v"), 1);
}

#[test]
fn a_completed_sync_releases_the_acknowledgement_without_driving_the_group() {
    let Frozen { mut trio, leader, follower } = Frozen::new();
    let command = put("k", "v");
    trio.send(leader, |reply| Event::write(PARTITION, command, reply));
    trio.step_by(Duration::ZERO);
    let [Effect::Sync { sync }] = trio.isolated_turn(follower)[..] else {
        panic!("nothing is sent before the sync")
    };
    let driven = trio.busy_turns(follower);
    trio.inject(follower, Event::Synced { sync });
    let effects = trio.isolated_turn(follower);
    assert!(
        matches!(effects[..], [Effect::Send { message: PeerMessage::Raft { .. }, .. }]),
        "{effects:?}"
    );
    assert_eq!(trio.busy_turns(follower), driven);
}

#[test]
fn a_follower_applies_an_announced_commit_without_a_heartbeat() {
    let mut frozen = Frozen::new();
    assert_eq!(frozen.lag_after(3, "v"), 3);

    frozen.trio.inject(frozen.leader, Event::AnnounceCommit { partition: PARTITION });
    (0..6).for_each(|_| frozen.trio.step_by(Duration::ZERO));

    assert_eq!(frozen.lag(), 0);
}
