//! Once a client has seen one write of a transaction, no later read misses another.
//!
//! A home's write is visible from the commit on, and a participant's only from the resolve. So each
//! round polls the home's key, and reads the participant as soon as that key has changed.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::Cluster;
use integration_tests::metrics;
use integration_tests::redis::Redis;
use integration_tests::wire::{Reply, Request};
use kvapi::paths::percent_encode;
use kvapi::scan::{SCAN_PATH, ScanPage};

use super::session::{Session, key, put};

const PARTICIPANT: u32 = 3;
const HOME: u32 = 12;
/// Number of transactions that each kind of read meets.
const ROUNDS: usize = 15;
/// Timeout for the rounds of all kinds.
const ROUNDS_DEADLINE: Duration = Duration::from_secs(120);
/// A follower serves a read only while another read waits for the leader.
const CONCURRENT_GETS: usize = 4;
/// The nodes that have replicas.
const MEMBERS: usize = 3;

/// A way to read the number of the participant's last transaction.
#[derive(Clone, Copy, Debug)]
enum Read {
    Get,
    FollowerGets,
    Scan {
        is_reverse: bool,
    },
    TagScan,
    /// A scan of the keys that the transactions create.
    CreatedScan {
        is_reverse: bool,
    },
    RedisGet,
    RedisMget,
    RedisMulti,
    RedisScript,
}

const READS: [Read; 11] = [
    Read::Get,
    Read::FollowerGets,
    Read::Scan { is_reverse: false },
    Read::Scan { is_reverse: true },
    Read::TagScan,
    Read::CreatedScan { is_reverse: false },
    Read::CreatedScan { is_reverse: true },
    Read::RedisGet,
    Read::RedisMget,
    Read::RedisMulti,
    Read::RedisScript,
];

/// Returns the participant's key that every transaction overwrites.
fn overwritten() -> String {
    key(PARTICIPANT, "overwritten")
}

/// Returns the participant's key that this transaction creates.
fn created(number: u64) -> String {
    key(PARTICIPANT, &format!("created/{number:09}"))
}

pub async fn check_reads(cluster: &Cluster, redis_address: &str) -> anyhow::Result<()> {
    let is_over = Cell::new(false);
    let write = async {
        let (mut session, mut number) = (Session::new(cluster, 0), 0);
        while !is_over.get() {
            number += 1;
            let keys = [overwritten(), created(number), key(HOME, "decided")];
            session.commit(&keys.map(|key| put(&key, &number.to_string()))).await?;
        }
        anyhow::Ok(())
    };
    let read = async {
        let sessions = |node| (0..CONCURRENT_GETS).map(|_| Session::new(cluster, node)).collect();
        let mut reader = Reader {
            sessions: (0..MEMBERS).map(sessions).collect(),
            redis: Redis::connect(redis_address).await?,
            seen: 0,
            until: Instant::now() + ROUNDS_DEADLINE,
        };
        for read in READS {
            reader.check_rounds(read).await.with_context(|| format!("{read:?}"))?;
        }
        while metrics::total(cluster, "ringkv_reads_total{path=\"follower\"}").await? == 0.0 {
            reader.check_rounds(Read::FollowerGets).await.context("no follower serves a read")?;
        }
        is_over.set(true);
        anyhow::Ok(())
    };
    tokio::try_join!(write, Box::pin(read)).map(drop)
}

struct Reader {
    /// Indexed by node.
    sessions: Vec<Vec<Session>>,
    redis: Redis,
    /// The number of the last transaction that was seen in the home.
    seen: u64,
    until: Instant,
}

impl Reader {
    async fn check_rounds(&mut self, read: Read) -> anyhow::Result<()> {
        let (mut rounds, mut last_error) = (0, String::new());
        while rounds < ROUNDS {
            ensure!(Instant::now() < self.until, "only {rounds} rounds; last error: {last_error}");
            let node = rounds % MEMBERS;
            let seen = number_in(&self.sessions[node][0].get(&key(HOME, "decided")).await?)?;
            if std::mem::replace(&mut self.seen, seen) == seen {
                continue;
            }
            match self.read(read, node).await? {
                Ok(found) => {
                    ensure!(found >= seen, "transaction {found} was read after {seen} was seen");
                    rounds += 1;
                }
                Err(reply) => last_error = reply,
            }
        }
        Ok(())
    }

    /// Returns the number that was read, or a Redis reply without a number.
    async fn read(&mut self, read: Read, node: usize) -> anyhow::Result<Result<u64, String>> {
        let (key, sessions) = (overwritten(), &mut self.sessions[node]);
        let reply = match read {
            Read::Get => return number_in(&sessions[0].get(&key).await?).map(Ok),
            Read::FollowerGets => {
                let replies = try_join_all(sessions.iter_mut().map(|it| it.get(&key))).await?;
                let numbers = replies.iter().map(number_in).collect::<anyhow::Result<Vec<_>>>()?;
                return Ok(Ok(numbers.into_iter().min().unwrap_or(0)));
            }
            Read::Scan { is_reverse } => {
                let query = format!("prefix=overwritten/&reverse={is_reverse}");
                return scan(&mut sessions[0], &query).await.map(Ok);
            }
            Read::TagScan => {
                return scan(&mut sessions[0], &format!("prefix={}", encode(&key))).await.map(Ok);
            }
            Read::CreatedScan { is_reverse } => {
                let after = encode(&created(self.seen - 1));
                let query = format!("prefix=created/&after={after}&reverse={is_reverse}");
                return scan(&mut sessions[0], &query).await.map(Ok);
            }
            Read::RedisGet => self.redis.call(&["GET", &key]).await?,
            Read::RedisMget => self.redis.call(&["MGET", &created(self.seen), &key]).await?,
            Read::RedisMulti => {
                self.redis.pipeline(&["MULTI", &format!("GET {key}"), "EXEC"]).await?.remove(2)
            }
            Read::RedisScript => {
                self.redis.call(&["EVAL", "return redis.call('GET', KEYS[1])", "1", &key]).await?
            }
        };
        let items = reply.trim_matches(['[', ']']).split(", ");
        let numbers = items.map(|it| if it == "$-1" { Some(0) } else { it.parse::<u64>().ok() });
        Ok(numbers.min().flatten().ok_or_else(|| reply.clone()))
    }
}

/// Returns the value of a get, or 0 if the key is absent.
fn number_in(reply: &Reply) -> anyhow::Result<u64> {
    if reply.status == 404 { Ok(0) } else { Ok(std::str::from_utf8(&reply.body)?.parse()?) }
}

/// Returns the value of a scan's first key, or 0 if there is none.
async fn scan(session: &mut Session, query: &str) -> anyhow::Result<u64> {
    let reply = session.call(&Request::get(format!("{SCAN_PATH}?{query}&limit=1"))).await?;
    ensure!(reply.status == 200, "{query}: {reply}");
    let page: ScanPage = serde_json::from_slice(&reply.body)?;
    Ok(page.items.first().and_then(|it| it.value.as_deref()).unwrap_or("0").parse()?)
}

fn encode(key: &str) -> String {
    let mut encoded = String::new();
    percent_encode(key.as_bytes(), &mut encoded);
    encoded
}
