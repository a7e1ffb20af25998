//! When logs are truncated.

use super::{PARTITION, group, put, with_leader};
use crate::event::{Event, Reply};

#[test]
fn large_writes_carry_the_truncation_of_the_entries_before_them() {
    let (mut trio, leader) = with_leader(0);
    let (value, before) = ("x".repeat(16 << 10), trio.applied(leader, group()));
    for _ in 0..3 {
        let command = put("k", &value);
        let reply = trio.ask(leader, |reply| Event::Write { partition: PARTITION, command, reply });
        assert!(matches!(reply, Reply::Written(_)), "{reply:?}");
        trio.step();
    }
    let applied = trio.applied(leader, group());
    assert_eq!(applied.get(), before.get() + 3, "a truncation took an entry of its own");
    assert_eq!(trio.record_mut(leader, group()).truncated.index.next(), applied);
}
