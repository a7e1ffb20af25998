//! The features of the matrix. Each is one function that sends every request once, to one node.

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use kvapi::ClusterStatus;
use kvapi::batch::BatchAnswer;
use kvapi::scan::ScanPage;
use kvapi::watch::EventKind;
use serde_json::{Value, json};

use super::fixture::{Fixture, Healthy, LARGE, RESPONSE_TIMEOUT, SMALL, UNTAGGED, large_value};
use super::watch::Watch;

/// A feature, with its partition if it uses only one.
#[derive(Clone, Copy, Debug)]
pub enum Feature {
    SmallWrite(u32),
    LargeWrite(u32),
    SmallRead(u32),
    LargeRead(u32),
    StaleRead(u32),
    AtomicBatch(u32),
    TagScan(u32),
    EarlierWatchOfAllKeys(u32),
    EarlierTagWatch(u32),
    NewTagWatch(u32),
    Expiry(u32),
    RedisCommand(u32),
    RedisScript(u32),
    BatchAcrossPartitions,
    ScanAcrossPartitions,
    NewWatchOfAllKeys,
    Status,
}

impl Feature {
    /// Returns all features that must work through each healthy node.
    pub fn all(fixture: &Fixture, healthy: &Healthy) -> Vec<Self> {
        let mut all = vec![Self::Status, Self::BatchAcrossPartitions, Self::ScanAcrossPartitions];
        // Opening this watch needs every partition.
        if healthy.partitions.len() == fixture.partitions().len() {
            all.push(Self::NewWatchOfAllKeys);
        }
        for &partition in &healthy.partitions {
            all.extend([
                Self::SmallWrite(partition),
                Self::LargeWrite(partition),
                Self::SmallRead(partition),
                Self::LargeRead(partition),
                Self::StaleRead(partition),
                Self::AtomicBatch(partition),
                Self::TagScan(partition),
                Self::EarlierWatchOfAllKeys(partition),
                Self::EarlierTagWatch(partition),
                Self::NewTagWatch(partition),
                Self::Expiry(partition),
                Self::RedisCommand(partition),
                Self::RedisScript(partition),
            ]);
        }
        all
    }

    /// Returns the feature's partition, or `None` if it uses all healthy partitions.
    pub fn partition(self) -> Option<u32> {
        match self {
            Self::SmallWrite(partition)
            | Self::LargeWrite(partition)
            | Self::SmallRead(partition)
            | Self::LargeRead(partition)
            | Self::StaleRead(partition)
            | Self::AtomicBatch(partition)
            | Self::TagScan(partition)
            | Self::EarlierWatchOfAllKeys(partition)
            | Self::EarlierTagWatch(partition)
            | Self::NewTagWatch(partition)
            | Self::Expiry(partition)
            | Self::RedisCommand(partition)
            | Self::RedisScript(partition) => Some(partition),
            Self::BatchAcrossPartitions
            | Self::ScanAcrossPartitions
            | Self::NewWatchOfAllKeys
            | Self::Status => None,
        }
    }

    pub fn is_large(self) -> bool {
        matches!(self, Self::LargeWrite(_) | Self::LargeRead(_))
    }
}

/// Checks features through one node.
#[derive(Clone, Copy)]
pub struct Probe<'a> {
    pub fixture: &'a Fixture,
    pub healthy: &'a Healthy,
    pub node: usize,
}

impl<'a> Probe<'a> {
    pub fn check(self, feature: Feature) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let earlier = &self.fixture.watches[self.node];
        match feature {
            Feature::SmallWrite(it) => self.write(it, Bytes::from_static(b"v")).boxed_local(),
            Feature::LargeWrite(it) => self.write(it, large_value()).boxed_local(),
            Feature::SmallRead(it) => self.small_read(it, "").boxed_local(),
            Feature::LargeRead(it) => self.large_read(it).boxed_local(),
            Feature::StaleRead(it) => self.small_read(it, "?consistency=stale").boxed_local(),
            Feature::AtomicBatch(it) => self.atomic_batch(it).boxed_local(),
            Feature::TagScan(it) => self.tag_scan(it).boxed_local(),
            Feature::EarlierWatchOfAllKeys(it) => {
                self.watched_write(it, &earlier.all_keys).boxed_local()
            }
            Feature::EarlierTagWatch(it) => {
                self.watched_write(it, &earlier.tags[it as usize]).boxed_local()
            }
            Feature::NewTagWatch(it) => self.new_tag_watch(it).boxed_local(),
            Feature::Expiry(it) => self.expiry(it, &earlier.tags[it as usize]).boxed_local(),
            Feature::RedisCommand(it) => self.redis_command(it).boxed_local(),
            Feature::RedisScript(it) => self.redis_script(it).boxed_local(),
            Feature::BatchAcrossPartitions => self.batch_across_partitions().boxed_local(),
            Feature::ScanAcrossPartitions => self.scan_across_partitions().boxed_local(),
            Feature::NewWatchOfAllKeys => self.new_watch_of_all_keys().boxed_local(),
            Feature::Status => self.status().boxed_local(),
        }
    }

    async fn write(self, partition: u32, value: Bytes) -> anyhow::Result<()> {
        self.put(&self.new_key(partition), value).await
    }

    async fn small_read(self, partition: u32, query: &str) -> anyhow::Result<()> {
        let key = self.fixture.key(partition, SMALL[0]);
        let reply = self.expect(200, Request::get(format!("/v1/kv/{key}{query}"))).await?;
        ensure!(reply.body == SMALL[0].as_bytes(), "wrong value: {reply}");
        Ok(())
    }

    async fn large_read(self, partition: u32) -> anyhow::Result<()> {
        let key = self.fixture.key(partition, LARGE);
        let reply = self.expect(200, Request::get(format!("/v1/kv/{key}"))).await?;
        ensure!(large_value() == reply.body, "wrong value: {reply}");
        Ok(())
    }

    async fn atomic_batch(self, partition: u32) -> anyhow::Result<()> {
        let ops = vec![
            json!({"op": "put", "key": self.new_key(partition), "value": "v"}),
            json!({"op": "incr", "key": self.new_key(partition)}),
        ];
        self.batch(ops, true).await
    }

    async fn batch_across_partitions(self) -> anyhow::Result<()> {
        let mut ops = Vec::new();
        for &partition in &self.healthy.partitions {
            let key = self.new_key(partition);
            ops.push(json!({"op": "put", "key": key, "value": "v"}));
            ops.push(json!({"op": "get", "key": key}));
        }
        self.batch(ops, false).await
    }

    async fn tag_scan(self, partition: u32) -> anyhow::Result<()> {
        let expected = SMALL.map(|name| self.fixture.key(partition, name));
        self.scan(&format!("prefix={}", self.fixture.key(partition, "small/")), &expected).await
    }

    async fn scan_across_partitions(self) -> anyhow::Result<()> {
        let healthy = &self.healthy.partitions;
        let mut expected: Vec<String> =
            healthy.iter().map(|it| self.fixture.untagged_key(*it)).collect();
        expected.sort();
        let unhealthy = self.fixture.partitions().filter(|it| !healthy.contains(it));
        let unhealthy: Vec<String> = unhealthy.map(|it| it.to_string()).collect();
        let mut query = format!("prefix={UNTAGGED}");
        if !unhealthy.is_empty() {
            query = format!("{query}&skip_partitions={}", unhealthy.join(","));
        }
        self.scan(&query, &expected).await
    }

    async fn watched_write(self, partition: u32, watch: &Watch) -> anyhow::Result<()> {
        let key = self.new_key(partition);
        self.put(&key, Bytes::from_static(b"v")).await?;
        watch.event(EventKind::Put, &key).await.map(drop)
    }

    async fn new_tag_watch(self, partition: u32) -> anyhow::Result<()> {
        let key = self.new_key(partition);
        let watch = self.fixture.watch(self.node, &format!("prefix={key}&values=true")).await?;
        self.put(&key, Bytes::from_static(b"v")).await?;
        let change = watch.event(EventKind::Put, &key).await?;
        ensure!(change.value.as_deref() == Some("v"), "wrong value: {change:?}");
        Ok(())
    }

    async fn new_watch_of_all_keys(self) -> anyhow::Result<()> {
        let watch = self.fixture.watch(self.node, "prefix=").await?;
        for &partition in &self.healthy.partitions {
            self.watched_write(partition, &watch).await?;
        }
        Ok(())
    }

    /// Checks that a key with a TTL becomes absent, and that the leader removes it.
    async fn expiry(self, partition: u32, watch: &Watch) -> anyhow::Result<()> {
        let key = self.new_key(partition);
        self.expect(204, Request::put(format!("/v1/kv/{key}?ttl=0.1"), "v")).await?;
        let get = Request::get(format!("/v1/kv/{key}"));
        let reply =
            wait_for("the key to expire", RESPONSE_TIMEOUT, async || match self.send(&get).await {
                Ok(reply) if reply.status == 200 => Err(reply.to_string()),
                other => Ok(other),
            })
            .await??;
        ensure!(reply.status == 404, "GET {} returned {reply}", get.path);
        watch.event(EventKind::Expire, &key).await.map(drop)
    }

    async fn redis_command(self, partition: u32) -> anyhow::Result<()> {
        let key = self.new_key(partition);
        let mut redis = Redis::connect(&self.fixture.redis_address(self.node)).await?;
        redis.expect(&format!("INCR {key} -> :1\nGETSET {key} 2 -> 1\nGET {key} -> 2")).await
    }

    async fn redis_script(self, partition: u32) -> anyhow::Result<()> {
        let script = "redis.call('set', KEYS[1], ARGV[1]) return redis.call('get', KEYS[1])";
        let key = self.new_key(partition);
        let mut redis = Redis::connect(&self.fixture.redis_address(self.node)).await?;
        let reply = redis.call(&["EVAL", script, "1", key.as_str(), "v"]).await?;
        ensure!(reply == "v", "EVAL returned {reply}");
        Ok(())
    }

    /// Checks that the status has a report from each healthy node, and counts no healthy partition
    /// as lost.
    async fn status(self) -> anyhow::Result<()> {
        let reply = self.expect(200, Request::get(kvapi::admin::STATUS_PATH)).await?;
        let status: ClusterStatus = serde_json::from_slice(&reply.body)?;
        let availability = &status.availability;
        for &node in &self.healthy.nodes {
            let name = self.fixture.cluster.node(node).name.as_str();
            let has_report =
                status.nodes.iter().any(|it| it.name.as_str() == name && it.info.is_some());
            ensure!(has_report, "the status has no report of {name}: {}", availability.now);
        }
        let healthy = &self.healthy.partitions;
        let is_lost = availability.without_majority.iter().any(|it| healthy.contains(&it.get()));
        ensure!(!is_lost, "the status counts a healthy partition as lost: {}", availability.now);
        Ok(())
    }

    /// Returns a key in the partition that no other check uses.
    fn new_key(self, partition: u32) -> String {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        self.fixture.key(partition, &format!("new/{:06}", NEXT.fetch_add(1, Ordering::Relaxed)))
    }

    async fn put(self, key: &str, value: Bytes) -> anyhow::Result<()> {
        self.expect(204, Request::put(format!("/v1/kv/{key}"), value)).await.map(drop)
    }

    async fn batch(self, ops: Vec<Value>, is_atomic: bool) -> anyhow::Result<()> {
        let body = Bytes::from(json!({"atomic": is_atomic, "ops": ops}).to_string());
        let request = Request { body, ..Request::new("POST", kvapi::batch::BATCH_PATH) };
        let reply = self.expect(200, request.header("content-type", "application/json")).await?;
        let results = serde_json::from_slice::<BatchAnswer>(&reply.body)?.results;
        ensure!(results.len() == ops.len(), "results are missing: {reply}");
        for (op, result) in ops.iter().zip(&results) {
            ensure!(matches!(result.status, 200 | 204), "{op} returned {result:?}");
        }
        Ok(())
    }

    async fn scan(self, query: &str, expected: &[String]) -> anyhow::Result<()> {
        let reply = self.expect(200, Request::get(format!("/v1/kv?{query}"))).await?;
        let page: ScanPage = serde_json::from_slice(&reply.body)?;
        let keys: Vec<String> = page.items.into_iter().filter_map(|item| item.key).collect();
        ensure!(keys == expected, "the scan returned {keys:?} instead of {expected:?}");
        Ok(())
    }

    async fn expect(self, status: u16, request: Request) -> anyhow::Result<Reply> {
        let call = format!("{} {}", request.method, request.path);
        let reply = self.send(&request).await.context(call.clone())?;
        ensure!(reply.status == status, "{call} returned {reply}");
        Ok(reply)
    }

    async fn send(self, request: &Request) -> anyhow::Result<Reply> {
        let mut wire = Wire::new(self.fixture.http_address(self.node));
        match wire.exchange(request, RESPONSE_TIMEOUT).await {
            Exchange::Responded(reply) => Ok(reply),
            Exchange::NotSent(why) | Exchange::Lost(why) => bail!("{why}"),
        }
    }
}
