//! Runs the client libraries that users have, directly and behind the shipped proxies. Unlike the
//! harness's own clients, they fail over and retry, so a call can leave several attempts behind.
//!
//! The Rust and Python clients write the [hot keys](crate::hot_keys), and each increments a counter.
//! redis-py sends a command again after a timeout, so it can promise less:
//!
//! - A write that is in progress when a freeze begins may be applied twice. So each client writes only
//!   keys of its own, and such an increment may count twice.
//! - A write to a machine whose clocks stop may be applied at any time. So it only reads meanwhile.

mod library;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::process::Child;
use tokio::task::JoinSet;

pub use self::library::Library;
use self::library::{LibraryCaller, PythonDriver};
use crate::caller::Caller;
use crate::cluster::ports::{self, Reservation};
use crate::cluster::{Cluster, Node, READY_DEADLINE};
use crate::history::{Call, Operation, Outcome, RunClock};
use crate::hot_keys::{HOT_KEYS, Shared};
use crate::proxies::{
    HAPROXY, HAPROXY_HTTP, HAPROXY_REDIS, NGINX, haproxy, nginx, wait_listening, with_addresses,
};
use crate::wait::{hold, wait_for};

/// The clients of each library on each route: one for each node.
const CLIENTS_PER_ROUTE: usize = 3;
/// Range of the pauses between a client's rounds.
const PAUSE_MILLIS: std::ops::Range<u64> = 100..400;
/// A client replaces its own key after this many rounds, before its history grows too long to check.
const ROUNDS_PER_KEY: u64 = 100;
/// The first client ID, which the final reads use.
const CLIENT_FIRST: u32 = 2000;

/// How a client reaches the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    Direct,
    Nginx,
    HaproxyHttp,
    HaproxyTcp,
}

/// What the clients of one library on one route have done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Acknowledged increments.
    pub increments: u64,
    pub longest_write: Duration,
}

/// The running clients, with their proxies.
#[derive(Debug)]
pub struct UserClients {
    running: JoinSet<anyhow::Result<UserClient>>,
    _proxies: Vec<(Child, Reservation)>,
    _python: PythonDriver,
}

#[derive(Debug)]
struct UserClient {
    number: u32,
    library: Library,
    route: Route,
    caller: LibraryCaller,
    random: SmallRng,
    shared: Arc<Shared>,
    clock: RunClock,
    history: Vec<Operation>,
    usage: Usage,
    /// The increments that may or may not have been applied, in addition to the acknowledged ones.
    uncertain: u64,
}

impl UserClients {
    /// Starts the proxies and the clients. The cluster's nodes must serve Redis.
    pub async fn start(
        cluster: &Cluster,
        shared: &Arc<Shared>,
        seed: u64,
        clock: RunClock,
    ) -> anyhow::Result<Self> {
        let python = PythonDriver::start(cluster.directory())?;
        let mut proxies = Vec::new();
        let mut routes = Vec::new();
        for (text, route) in [
            (NGINX, Route::Nginx),
            (HAPROXY_HTTP, Route::HaproxyHttp),
            (HAPROXY, Route::HaproxyTcp),
        ] {
            let port = ports::reserve()?;
            let start = if route == Route::Nginx { nginx } else { haproxy };
            let process = start(
                &with_addresses(text, &cluster.addresses(), &port.address()),
                cluster.directory(),
            )?;
            routes.extend(
                [Library::Rust, Library::Python].map(|it| (it, route, vec![port.address()])),
            );
            proxies.push((process, port));
        }

        let port = ports::reserve()?;
        let process =
            haproxy(&redis_configuration(cluster, &port.address())?, cluster.directory())?;
        routes.push((Library::RedisPy, Route::HaproxyTcp, vec![port.address()]));
        proxies.push((process, port));
        for (_, port) in &proxies {
            wait_listening(&port.address()).await?;
        }

        let redis = cluster.nodes().iter().map(Node::redis_address).collect::<Result<_, _>>()?;
        routes.push((Library::RedisPy, Route::Direct, redis));
        routes.extend(
            [Library::Rust, Library::Python].map(|it| (it, Route::Direct, cluster.addresses())),
        );

        let mut running = JoinSet::new();
        let mut number = CLIENT_FIRST;
        for (library, route, mut addresses) in routes {
            for _ in 0..CLIENTS_PER_ROUTE {
                // redis-py uses only the first address.
                addresses.rotate_left(1);
                number += 1;
                let client = UserClient {
                    number,
                    library,
                    route,
                    caller: LibraryCaller::connect(
                        library,
                        &addresses,
                        route == Route::Direct,
                        &python,
                    )
                    .await?,
                    random: SmallRng::seed_from_u64(seed ^ u64::from(number) << 32),
                    shared: Arc::clone(shared),
                    clock,
                    history: Vec::new(),
                    usage: Usage::default(),
                    uncertain: 0,
                };
                running.spawn(client.run());
            }
        }
        Ok(Self { running, _proxies: proxies, _python: python })
    }

    /// Waits for the stopped clients, checks their counters, and adds their calls to `history`. Also reads
    /// each key once more, because a late write can hit a key that no client uses any longer.
    pub async fn finish(
        mut self,
        cluster: &Cluster,
        history: &mut Vec<Operation>,
        clock: RunClock,
    ) -> anyhow::Result<BTreeMap<(Library, Route), Usage>> {
        let mut reader = Caller::new(&cluster.addresses());
        let mut usages = BTreeMap::<_, Usage>::new();
        while let Some(client) = self.running.join_next().await {
            let mut client = client??;
            match read(&mut reader, &client.counter_key()).await? {
                Outcome::Found { value, .. } => client.check_counter(value)?,
                other => bail!(
                    "{:?} on route {:?} has counted nothing: {other:?}",
                    client.library,
                    client.route
                ),
            }

            history.append(&mut client.history);
            let usage = usages.entry((client.library, client.route)).or_default();
            usage.increments += client.usage.increments;
            usage.longest_write = usage.longest_write.max(client.usage.longest_write);
        }

        let keys: BTreeSet<_> = history.iter().map(|operation| operation.key.clone()).collect();
        for key in keys {
            let called = clock.now();
            let outcome = read(&mut reader, &key).await?;
            let returned = clock.now();
            history.push(Operation {
                client: CLIENT_FIRST,
                node: 0,
                key,
                call: Call::Get,
                outcome,
                called,
                returned,
            });
        }
        Ok(usages)
    }
}

impl UserClient {
    async fn run(mut self) -> anyhow::Result<Self> {
        let shared = Arc::clone(&self.shared);
        let mut round = 0;
        while !shared.stop.load(Ordering::Relaxed) {
            round += 1;
            let value = u64::from(self.number) * 1_000_000_000 + round;
            let slot = self.random.random_range(0..HOT_KEYS);
            let hot_key = shared.keys.draw(slot);
            let found = self.call(hot_key.clone(), Call::Get).await?;

            if self.library != Library::RedisPy {
                let write = self.choose_write(found, value);
                self.pause().await;
                self.call(hot_key, write).await?;
                self.pause().await;
                self.increment().await?;
                continue;
            }

            let own_key = format!("own-{}-{}", self.number, round / ROUNDS_PER_KEY);
            self.call(own_key.clone(), Call::Get).await?;
            self.pause().await;
            let Ok(_clocks_run) = shared.freezes.clocks.try_read() else { continue };
            self.call(own_key, Call::Put(value)).await?;
            self.pause().await;
            self.increment().await?;
        }
        Ok(self)
    }

    /// Precedes each write, so that most calls that meet a frozen node are writes.
    async fn pause(&mut self) {
        hold(Duration::from_millis(self.random.random_range(PAUSE_MILLIS))).await;
    }

    fn choose_write(&mut self, found: Outcome, value: u64) -> Call {
        match (self.random.random_range(0..10_u8), found) {
            (0..2, Outcome::Found { version, .. }) => Call::Swap { version, value },
            (0..4, _) => Call::Create(value),
            (4, _) => Call::Delete,
            (5.., _) => Call::Put(value),
        }
    }

    async fn call(&mut self, key: String, call: Call) -> anyhow::Result<Outcome> {
        let called = self.clock.now();
        let outcome = self.caller.call(&key, call).await?;
        let returned = self.clock.now();
        if call.is_write() {
            self.note_write(called);
        }

        let operation =
            Operation { client: self.number, node: 0, key, call, outcome, called, returned };
        self.shared.count(&operation);
        self.history.push(operation);
        Ok(outcome)
    }

    async fn increment(&mut self) -> anyhow::Result<()> {
        let edges = self.shared.freezes.edges();
        let called = self.clock.now();
        let outcome = self.caller.increment(&self.counter_key()).await?;
        self.note_write(called);

        let may_repeat =
            self.library == Library::RedisPy && self.shared.freezes.has_begun_since(edges);
        self.uncertain += u64::from(may_repeat) + u64::from(outcome == Outcome::Unknown);
        if let Outcome::Holds(number) = outcome {
            self.usage.increments += 1;
            self.check_counter(number)?;
        }
        Ok(())
    }

    fn note_write(&mut self, called: i64) {
        let took = Duration::from_nanos(self.clock.now().abs_diff(called));
        self.usage.longest_write = self.usage.longest_write.max(took);
    }

    fn counter_key(&self) -> String {
        format!("counter-{}", self.number)
    }

    fn check_counter(&self, number: u64) -> anyhow::Result<()> {
        let Self { library, route, usage: Usage { increments, .. }, uncertain, .. } = *self;
        ensure!(
            (increments..=increments + uncertain).contains(&number),
            "{library:?} on route {route:?} has counted to {number}, with {increments} acknowledged and {uncertain} uncertain increments"
        );
        Ok(())
    }
}

fn redis_configuration(cluster: &Cluster, proxy: &str) -> anyhow::Result<String> {
    let mut text = HAPROXY_REDIS.replace("10.0.0.9:6379", proxy);
    for (number, node) in (1..).zip(cluster.nodes()) {
        let http = node.client_address();
        let (_, probed) = http.rsplit_once(':').context("an address without a port")?;
        let server = format!("{} port {probed}", node.redis_address()?);
        text = text.replace(&format!("10.0.0.{number}:6379 port 7400"), &server);
    }
    Ok(text)
}

async fn read(reader: &mut Caller, key: &str) -> anyhow::Result<Outcome> {
    wait_for("a final read", READY_DEADLINE, async || {
        let result = reader.call(0, key.as_bytes(), Call::Get, READY_DEADLINE).await;
        let result = result.map_err(|error| format!("{error:#}"))?;
        if result.reason.is_empty() { Ok(result.outcome) } else { Err(result.reason) }
    })
    .await
}
