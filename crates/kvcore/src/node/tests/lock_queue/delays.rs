//! Writes that readers delay.

use super::*;
use crate::transaction::reads::ReaderId;
use crate::write_delay::WriteDelay;

impl Cluster {
    fn delay(&mut self, reader: u64, time: Duration) {
        let delay =
            WriteDelay::new(ReaderId(reader), [&b"k"[..]].into_iter(), self.trio.now + time);
        self.trio.inject(self.leader, Event::DelayWrites { partition: PARTITION, delay });
        self.trio.run_for(SECOND / 20);
    }
}

#[test]
fn a_write_waits_only_for_the_readers_that_came_before_it() {
    let mut cluster = Cluster::new();
    cluster.delay(1, SECOND);
    let (first, other) = (cluster.submit(put("k", "1")), cluster.submit(put("other", "v")));
    cluster.delay(2, SECOND);
    let second = cluster.submit(put("k", "2"));
    assert_eq!([other, first].map(|it| cluster.trio.reply(it)), [Some(stored(1)), None]);
    cluster.delay(1, Duration::ZERO);
    assert_eq!([first, second].map(|it| cluster.trio.reply(it)), [Some(stored(2)), None]);
}

#[test]
fn a_delayed_write_is_applied_when_the_delay_lapses_or_it_has_waited_long_enough() {
    for (delay, wait_max) in [(SECOND / 10, SECOND / 4), (60 * SECOND, LOCK_WAIT_MAX + SECOND / 10)]
    {
        let mut cluster = Cluster::new();
        cluster.delay(1, delay);
        let write = cluster.submit(put("k", "v"));
        assert_eq!(cluster.trio.reply(write), None);
        cluster.trio.run_for(wait_max);
        assert_eq!(cluster.trio.reply(write), Some(stored(1)));
    }
}
