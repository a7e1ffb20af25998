//! Tests of scripts beside locks, on a single-node cluster.

use std::assert_matches;

use bytes::Bytes;
use kvcore::Rejection;
use kvcore::partition::transaction::{Prepare, TransactionCommand, TransactionId};
use kvcore::partition::{Action, Command, Condition, Write};
use kvredis::transaction::{Step, Transaction, Verdict};
use tempfile::TempDir;

use super::reads::single_node;
use super::{TIMEOUT, wait_for, within};

#[tokio::test(flavor = "multi_thread")]
async fn scripts_that_wait_for_a_lock_do_not_hold_up_a_script_on_a_free_key() {
    let dir = TempDir::new().unwrap();
    let node = single_node(&dir).await;
    let (router, key) = (node.router(), Bytes::from("{t}locked"));
    let partition = router.locate(&key).unwrap().placement.partition;
    let prepare = Prepare {
        id: TransactionId { timestamp_ms: 1, random: 0 },
        home: partition,
        writes: vec![Write {
            key,
            action: Action::Check,
            condition: Condition::Always,
            idempotency_key: None,
        }],
        read_bytes_max: 0,
        ttl_ms: 60_000,
        is_ordered: true,
        replaces: None,
        // Without a priority, the lock counts as a writer's.
        priority: None,
    };
    let lock = Command::Transaction(TransactionCommand::Prepare(Box::new(prepare)));
    router.store().write(partition, lock, None, within(TIMEOUT).deadline).await.unwrap();
    let eval = |script: &'static str, key: &'static str| {
        let words = ["EVAL", script, "1", key].map(Bytes::from).to_vec();
        let steps = vec![Step { database: Default::default(), words }];
        let transaction = Transaction { anchor: Some(key.into()), steps, ..Transaction::default() };
        router.store().transact((partition, None), transaction, within(TIMEOUT).deadline)
    };
    wait_for("the last script to finish first", async || {
        tokio::select! {
            biased;
            unnamed = eval("return redis.call('get', '{t}locked')", "{t}other") => Err(unnamed),
            blind = eval("return redis.call('set', KEYS[1], 1)", "{t}locked") => Err(blind),
            Ok(Verdict::Committed(_)) = eval("return redis.call('incr', KEYS[1])", "{t}free") => Ok(()),
        }
    })
    .await;
    // A script that waited inside its round would have time to query the home, and pass the lock.
    let waited = eval("return redis.call('get', '{t}locked')", "{t}other").await;
    assert_matches!(waited, Err(Rejection::Locked { .. }));
    super::stop_all([node]).await;
}
