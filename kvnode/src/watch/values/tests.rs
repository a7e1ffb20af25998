use std::cell::Cell;

use kvadmin::test_cluster::first_view;

use super::*;

const POOL_BYTES: usize = 1 << 20;
/// Three values of this size fit in the cache.
const VALUE_BYTES: usize = 100 << 10;

/// A cache, and a store in which every key has the same value.
struct Node {
    pool: Pool,
    values: Values,
    value_bytes: Cell<Option<usize>>,
    reads: Cell<usize>,
}

impl Node {
    fn new(value_bytes: usize) -> Self {
        let pool = Pool::new(POOL_BYTES);
        let values = Values::new(&WatchBudget::new(&pool));
        Self { pool, values, value_bytes: Cell::new(Some(value_bytes)), reads: Cell::new(0) }
    }

    async fn chunk(&self, version: u64, offset: &mut Offset) -> Result<Bytes, Unavailable> {
        let history = HistoryId::of(&first_view().state);
        let id = ValueId { history, key: "k".into(), version: Version(version) };
        let read = || {
            self.reads.set(self.reads.get() + 1);
            std::future::ready(Ok(self.value_bytes.get().map(|it| Bytes::from(vec![b'v'; it]))))
        };
        self.values.next_chunk(&id, offset, read).await
    }

    /// Takes the remaining chunks, and returns their size.
    async fn finish(&self, version: u64, offset: &mut Offset) -> Result<usize, Unavailable> {
        let mut bytes = 0;
        while !offset.is_complete() {
            bytes += self.chunk(version, offset).await?.len();
        }
        Ok(bytes)
    }

    /// Starts watchers that each take the first chunk of a value and then stall.
    async fn stall(&self, versions: impl Iterator<Item = u64>) -> Vec<(Offset, Bytes)> {
        let watchers = versions.map(|version| async move {
            let mut offset = Offset::default();
            let chunk = self.chunk(version, &mut offset).await.unwrap();
            (offset, chunk)
        });
        futures_util::future::join_all(watchers).await
    }
}

fn encoded(value_bytes: usize) -> usize {
    r#","value":"""#.len() + value_bytes
}

#[tokio::test]
async fn watchers_share_one_read_and_one_encoded_copy() {
    let node = Node::new(VALUE_BYTES);
    let watchers = node.stall(std::iter::repeat_n(1, 2000)).await;
    assert_eq!(node.reads.get(), 1);
    assert!(node.pool.used() < 2 * VALUE_BYTES, "{}", node.pool.used());
    drop(watchers);
    node.values.remove_idle(Duration::ZERO);
    assert_eq!(node.pool.used(), 0);
}

#[tokio::test]
async fn stalled_watchers_of_different_values_stay_in_the_budget_and_can_continue() {
    let node = Node::new(VALUE_BYTES);
    let mut stalled = node.stall(1..=40).await;
    assert!(node.pool.used() <= POOL_BYTES, "{}", node.pool.used());
    assert_eq!(node.finish(41, &mut Offset::default()).await, Ok(encoded(VALUE_BYTES)));
    assert_eq!(node.finish(1, &mut stalled[0].0).await, Ok(encoded(VALUE_BYTES) - CHUNK_BYTES));
}

#[tokio::test]
async fn values_larger_than_the_pool_are_sent_one_at_a_time() {
    let node = Node::new(2 * POOL_BYTES);
    let _stalled = node.stall(1..=2).await;
    assert!(node.pool.used() < 3 * POOL_BYTES, "{}", node.pool.used());
    node.value_bytes.set(Some(VALUE_BYTES));
    let reads = node.reads.get();
    assert_eq!(node.finish(3, &mut Offset::default()).await, Ok(encoded(VALUE_BYTES)));
    assert_eq!(node.reads.get(), reads + 1, "a smaller value does not wait");
}

#[tokio::test]
async fn an_evicted_value_whose_key_has_changed_cannot_be_continued() {
    let node = Node::new(VALUE_BYTES);
    let mut stalled = node.stall(1..=8).await;
    node.value_bytes.set(None);
    assert_eq!(node.finish(1, &mut stalled[0].0).await, Err(Unavailable));
    assert_eq!(node.finish(1, &mut Offset::default()).await, Ok(0));
}
