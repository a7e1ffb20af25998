//! A group of pipelined commands has the results and the events of its single commands.

use super::*;

const COMMANDS: [&str; 13] = [
    "set KEY 1",
    "set KEY 2 nx",
    "set KEY LONG",
    "get KEY",
    "incr KEY",
    "del KEY",
    "append KEY x",
    "setrange KEY 3 y",
    "expire KEY 100",
    "hset KEY a LONG",
    "hincrby KEY b 1",
    "hget KEY b",
    "hdel KEY a b",
];

/// Runs commands. Returns their replies, and each write's key and whether it deletes.
fn run(
    partition: &mut Partition,
    lines: &[&str],
    is_pipeline: bool,
) -> (Vec<Reply>, Vec<(Bytes, bool)>) {
    let (mut verdicts, batch) =
        partition.prepare(&[Transaction { is_pipeline, ..transaction(lines) }]);
    let Ok(Verdict::Committed(replies)) = verdicts.remove(0) else { panic!("{lines:?}") };

    let writes = batch.iter().filter(|write| write.action.changes_key());
    let events = writes.map(|write| (write.key.clone(), write.action == Action::Delete)).collect();
    assert!(partition.commit(batch));
    (replies, events)
}

proptest! {
    #[test]
    fn a_group_equals_its_single_commands(
        drawn in prop::collection::vec((0..COMMANDS.len(), 0..2_usize), 1..30),
        size in 2..10_usize,
    ) {
        let keys = ["{t}0", "{t}1"];
        let line = |(command, key): (usize, usize)| COMMANDS[command].replace("KEY", keys[key]).replace("LONG", &"v".repeat(2000));
        let lines: Vec<String> = drawn.into_iter().map(line).collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();

        let [single, grouped] = [1, size].map(|size| {
            let mut partition = Partition::new();
            let (replies, events): (Vec<_>, Vec<_>) = lines.chunks(size).map(|lines| run(&mut partition, lines, size > 1)).unzip();

            let mut events = events.concat();
            events.sort_by_key(|(key, _)| key.clone());
            let stored = keys.map(|key| partition.read(key.as_bytes()).map(|record| (record.value, record.content_type, record.expires_at_ms)));
            (replies.concat(), events, stored)
        });
        prop_assert_eq!(single, grouped);
    }
}
