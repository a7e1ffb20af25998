//! A turn applies a bounded amount of work, however much has been committed.

use placement::PartitionId;

use super::harness::Trio;
use crate::event::Event;
use crate::ids::GroupId;
use crate::partition::{Action, Command, Condition, Lifetime, Write};

const PARTITION_BITS: u8 = 4;

/// Returns a cluster, and the partitions that its first node leads.
fn start() -> (Trio, Vec<PartitionId>) {
    let mut trio = Trio::bootstrap(PARTITION_BITS);
    trio.run_for(std::time::Duration::from_secs(5));

    let partitions = (0..1 << PARTITION_BITS).map(PartitionId::new);
    let is_led =
        |partition: &PartitionId| trio.leader(GroupId::of_partition(*partition)) == Some(0);
    let led: Vec<_> = partitions.filter(is_led).collect();
    assert!(led.len() > 3);
    (trio, led)
}

fn send_puts(trio: &mut Trio, partition: PartitionId, count: usize) -> u64 {
    let put = |number: usize| Write {
        key: number.to_string().into(),
        action: Action::Put {
            value: "v".into(),
            content_type: None,
            lifetime: Lifetime::Unlimited,
        },
        condition: Condition::Always,
        idempotency_key: None,
    };
    let command = Command::Series((0..count).map(put).collect());
    trio.send(0, |reply| Event::write(partition, command, reply))
}

fn replies(trio: &Trio, requests: &[u64]) -> usize {
    requests.iter().filter_map(|request| trio.reply(*request)).count()
}

#[test]
fn batches_for_many_partitions_are_spread_over_turns() {
    let (mut trio, led) = start();
    let requests: Vec<_> =
        led.iter().map(|partition| send_puts(&mut trio, *partition, 1000)).collect();

    trio.run_until("a reply", |trio| (replies(trio, &requests) > 0).then_some(()));

    assert_eq!(replies(&trio, &requests), 2);
    trio.run_until("all replies", |trio| (replies(trio, &requests) == led.len()).then_some(()));
}

#[test]
fn a_partition_with_a_backlog_does_not_starve_the_others() {
    let (mut trio, led) = start();
    let backlog: Vec<_> = (0..20).map(|_| send_puts(&mut trio, led[0], 1000)).collect();
    let small = send_puts(&mut trio, led[1], 2);

    trio.run_until("the small write's reply", |trio| trio.reply(small));

    assert!((1..=4).contains(&replies(&trio, &backlog)), "{}", replies(&trio, &backlog));
}
