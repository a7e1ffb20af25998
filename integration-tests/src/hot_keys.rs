//! Clients that contend for a few keys. They send every kind of call to random nodes, with short
//! timeouts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::time::{MissedTickBehavior, interval};

use crate::caller::Caller;
use crate::checker::OPERATIONS_PER_KEY_MAX;
use crate::history::{Call, Operation, Outcome, RunClock};
use crate::redis::RedisCaller;

pub const KEY_PREFIX: &str = "hot-";
/// Number of keys in use at a time.
pub(crate) const HOT_KEYS: usize = 6;
/// Reads that a client sends concurrently. This exercises follower reads that arrive while the
/// follower is already querying its leader for another read.
const CONCURRENT_READS: usize = 3;
/// Number of draws after which a key is replaced. In the worst case, every draw is a set of
/// concurrent reads.
const DRAWS_PER_KEY: usize = OPERATIONS_PER_KEY_MAX / CONCURRENT_READS;
/// Operations that a client sends without a pause.
const BURST: usize = 3;
/// Range of the TTLs of expiring values.
const TTL_MS: std::ops::Range<u32> = 50..800;

/// The keys in use. A key is replaced before its history grows too long to check.
#[derive(Debug, Default)]
pub struct HotKeys {
    /// For each slot: how many times its key was replaced, and how many times the current key was
    /// drawn.
    slots: Mutex<[(usize, usize); HOT_KEYS]>,
}

impl HotKeys {
    /// Returns the key in a slot, and counts one draw.
    pub fn draw(&self, slot: usize) -> String {
        let mut slots = self.slots();
        let (generation, drawn) = &mut slots[slot];
        if *drawn >= DRAWS_PER_KEY {
            *generation += 1;
            *drawn = 0;
        }
        *drawn += 1;
        name(slot, *generation)
    }

    /// Returns the keys that are currently in use.
    pub fn current(&self) -> Vec<String> {
        let slots = self.slots();
        slots.iter().enumerate().map(|(slot, (generation, _))| name(slot, *generation)).collect()
    }

    fn slots(&self) -> MutexGuard<'_, [(usize, usize); HOT_KEYS]> {
        self.slots.lock()
    }
}

fn name(slot: usize, generation: usize) -> String {
    format!("{KEY_PREFIX}{slot}-{generation}")
}

/// Tells clients about [freezes](crate::nemesis::Fault::Freeze).
#[derive(Debug, Default)]
pub struct Freezes {
    /// Incremented before and after a node is paused.
    edges: AtomicUsize,
    /// Held exclusively while a node's clocks stand still.
    pub clocks: tokio::sync::RwLock<()>,
}

impl Freezes {
    /// Pauses a node with `pause`.
    pub fn begin<T>(&self, pause: impl FnOnce() -> T) -> T {
        self.edges.fetch_add(1, Ordering::SeqCst);
        let result = pause();
        self.edges.fetch_add(1, Ordering::SeqCst);
        result
    }

    pub fn edges(&self) -> usize {
        self.edges.load(Ordering::SeqCst)
    }

    /// Returns whether a freeze may have begun since [`Freezes::edges`] returned this number.
    pub fn has_begun_since(&self, edges: usize) -> bool {
        edges % 2 == 1 || self.edges() > edges
    }
}

/// The state that the clients of a run share.
#[derive(Debug, Default)]
pub struct Shared {
    pub keys: HotKeys,
    pub stop: Arc<AtomicBool>,
    pub operations: AtomicUsize,
    pub unknown: AtomicUsize,
    pub freezes: Arc<Freezes>,
}

impl Shared {
    /// Counts an operation, unless it was not applied or is a read without a response.
    pub(crate) fn count(&self, operation: &Operation) {
        let is_unknown = operation.outcome == Outcome::Unknown;
        if operation.outcome == Outcome::NotApplied || is_unknown && !operation.call.is_write() {
            return;
        }
        self.unknown.fetch_add(usize::from(is_unknown), Ordering::Relaxed);
        self.operations.fetch_add(1, Ordering::Relaxed);
    }
}

/// The protocol that a client uses.
pub enum Protocol {
    /// HTTP, limited to the features of the first release.
    LegacyHttp,
    Http,
    /// The Redis protocol, to the node at this address.
    Redis(String),
}

pub struct HotKeyClient {
    number: u32,
    /// One caller per concurrent read. The first also sends the writes.
    callers: Vec<Caller>,
    /// Used instead of `callers` by Redis clients.
    redis: Option<RedisCaller>,
    nodes: usize,
    random: SmallRng,
    /// The last observed version of the key in each slot.
    versions: Vec<(String, u64)>,
    values: u64,
    shared: Arc<Shared>,
    is_legacy: bool,
}

impl HotKeyClient {
    pub fn new(
        number: u32,
        addresses: &[String],
        protocol: Protocol,
        random: SmallRng,
        shared: Arc<Shared>,
    ) -> Self {
        let (is_legacy, redis) = match protocol {
            Protocol::LegacyHttp => (true, None),
            Protocol::Http => (false, None),
            Protocol::Redis(address) => (false, Some(RedisCaller::new(address))),
        };
        let callers = 0..if is_legacy { 1 } else { CONCURRENT_READS };
        Self {
            number,
            callers: callers.map(|_| Caller::new(addresses)).collect(),
            redis,
            nodes: addresses.len(),
            random,
            versions: vec![(String::new(), 0); HOT_KEYS],
            values: 0,
            shared,
            is_legacy,
        }
    }

    /// Sends a burst every `pace` until `stop` is set, and returns the history.
    pub async fn run(mut self, pace: Duration, clock: RunClock) -> anyhow::Result<Vec<Operation>> {
        let mut pace = interval(pace);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut history = Vec::new();
        while !self.shared.stop.load(Ordering::Relaxed) {
            pace.tick().await;
            let slot = self.random.random_range(0..HOT_KEYS);
            for _ in 0..BURST {
                for operation in self.send_random_call(slot, clock).await? {
                    self.shared.count(&operation);
                    history.push(operation);
                }
            }
        }
        Ok(history)
    }

    async fn send_random_call(
        &mut self,
        slot: usize,
        clock: RunClock,
    ) -> anyhow::Result<Vec<Operation>> {
        let key = self.shared.keys.draw(slot);
        let call = self.choose(slot, &key);
        let node = self.random.random_range(0..self.nodes);
        let timeout = Duration::from_millis(self.random.random_range(200..900));
        let client = self.number;
        if let Some(redis) = &mut self.redis {
            let called = clock.now();
            let outcome = redis.call(&key, call, timeout).await?;
            let returned = clock.now();
            return Ok(vec![Operation { client, node, key, call, outcome, called, returned }]);
        }
        let concurrency = if call.is_write() { 1 } else { self.callers.len() };
        let requests = self.callers[..concurrency].iter_mut().map(|caller| {
            let key = key.clone();
            async move {
                let called = clock.now();
                let outcome = caller.call(node, key.as_bytes(), call, timeout).await?.outcome;
                let returned = clock.now();
                anyhow::Ok(Operation { client, node, key, call, outcome, called, returned })
            }
        });
        let operations = try_join_all(requests).await?;
        match operations[0].outcome {
            Outcome::Found { value: _, version }
            | Outcome::Written(version)
            | Outcome::Refused(Some(version)) => self.versions[slot] = (key, version),
            Outcome::Holds(_)
            | Outcome::Absent
            | Outcome::Stored
            | Outcome::Deleted
            | Outcome::Exists
            | Outcome::Refused(None)
            | Outcome::NotApplied
            | Outcome::Unknown => {}
        }
        Ok(operations)
    }

    fn choose(&mut self, slot: usize, key: &str) -> Call {
        self.values += 1;
        let value = u64::from(self.number) * 1_000_000_000 + self.values;
        let (known_key, version) = &self.versions[slot];
        let version = (known_key == key).then_some(*version);
        match (self.random.random_range(0..100), version) {
            (0..35, _) => Call::Get,
            (35..40, _) if !self.is_legacy => {
                Call::PutFor { value, ttl_ms: self.random.random_range(TTL_MS) }
            }
            (35..60, _) => Call::Put(value),
            (60..70, _) => Call::Delete,
            (70..80, _) => Call::Create(value),
            (80..95, Some(version)) => Call::Swap { version, value },
            (95.., Some(version)) => Call::DeleteIf(version),
            (80.., None) => Call::Get,
            (i32::MIN..0, _) => unreachable!("drawn from 0 on"),
        }
    }
}
