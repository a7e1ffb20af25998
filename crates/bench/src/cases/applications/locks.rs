//! The case `locks`: fifty clients on all nodes keep taking one lock.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderValue, Request, StatusCode};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::cases::{Run, median};
use crate::cluster::{Cluster, System};
use crate::etcd;
use crate::http::Connection;

const WAITERS: usize = 50;
const HOLD: Duration = Duration::from_millis(5);
const RATIO_MAX: f64 = 1.5;

/// One use of the lock.
struct Tenure {
    requested: Instant,
    acquired: Instant,
    /// When the release began.
    released: Instant,
}

enum Lock {
    Ringkv { connection: Connection, version: HeaderValue },
    Etcd { connection: etcd::Connection, lease: u64 },
}

pub fn run(run: &mut Run) -> Result<()> {
    ensure!(run.has_system(System::Etcd), "etcd is not installed");
    let clusters = [
        Cluster::start(System::Ringkv, &run.session.config)?,
        Cluster::start(System::Etcd, &run.session.config)?,
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    let mut handovers = [Vec::new(), Vec::new()];
    let mut longest_waits = [Duration::ZERO; 2];
    for round in 0..run.rounds() {
        for (index, cluster) in clusters.iter().enumerate() {
            let length = run.session.results.effort.duration;
            let tenures = runtime.block_on(contend(cluster, round, length))?;

            let gaps = tenures.windows(2).map(|pair| pair[1].acquired - pair[0].released);
            let (millis, _) = median(gaps.map(|gap| gap.as_secs_f64() * 1e3), 0, "");
            handovers[index].push(millis);

            let waits = tenures.iter().map(|tenure| tenure.acquired - tenure.requested);
            longest_waits[index] = waits.fold(longest_waits[index], Duration::max);
        }
    }

    for (index, cluster) in clusters.iter().enumerate() {
        let name = cluster.system.name();
        run.record(&format!("{name}, hand-over"), median(handovers[index].clone(), 2, "ms").1);
        run.record(&format!("{name}, longest wait"), format!("{:.0?}", longest_waits[index]));
    }
    let [ringkv, etcd] = handovers;
    let ratios = ringkv.iter().zip(etcd).map(|(ringkv, etcd)| ringkv / etcd).collect();
    run.record_at_most("hand-over against etcd", ratios, "times", RATIO_MAX);
    Ok(())
}

/// Returns all tenures, in order.
async fn contend(cluster: &Cluster, round: usize, length: Duration) -> Result<Vec<Tenure>> {
    let mut locks = Vec::new();
    for (number, address) in cluster.addresses().iter().cycle().take(WAITERS).enumerate() {
        let lease = (1 + round * WAITERS + number) as u64;
        locks.push(Lock::open(cluster.system, address, lease).await?);
    }

    let ends_at = Instant::now() + length;
    let tasks: JoinSet<_> = locks.into_iter().map(|lock| lock.take_until(ends_at)).collect();
    let mut tenures = Vec::new();
    for result in tasks.join_all().await {
        tenures.extend(result?);
    }

    tenures.sort_by_key(|tenure| tenure.acquired);
    let is_exclusive = tenures.windows(2).all(|pair| pair[0].released <= pair[1].acquired);
    ensure!(is_exclusive, "two clients have held the lock");
    Ok(tenures)
}

impl Lock {
    async fn open(system: System, address: &str, lease: u64) -> Result<Self> {
        if system == System::Ringkv {
            let connection = Connection::open(address).await?;
            return Ok(Self::Ringkv { connection, version: HeaderValue::from(0) });
        }

        let target = etcd::Target::new(address, crate::http::TIMEOUT, false)?;
        let mut connection = etcd::Connection::new(target.into());
        connection.grant_lease(lease).await?;
        Ok(Self::Etcd { connection, lease })
    }

    async fn take_until(mut self, ends_at: Instant) -> Result<Vec<Tenure>> {
        let mut tenures = Vec::new();
        while Instant::now() < ends_at {
            let requested = Instant::now();
            self.acquire().await?;
            let acquired = Instant::now();

            tokio::time::sleep(HOLD).await;
            tenures.push(Tenure { requested, acquired, released: Instant::now() });
            self.release().await?;
        }
        Ok(tenures)
    }

    async fn acquire(&mut self) -> Result<()> {
        match self {
            Self::Ringkv { connection, version } => *version = queue_and_create(connection).await?,
            Self::Etcd { connection, lease } => connection.lock("lock", *lease).await?,
        }
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        match self {
            Self::Ringkv { connection, version } => {
                let delete = Request::delete("/v1/kv/lock").header(IF_MATCH, &*version);
                let status = connection.send(delete).await?.status();
                ensure!(status.is_success(), "the release has returned {status}");
            }
            Self::Etcd { connection, lease } => connection.unlock("lock", *lease).await?,
        }
        Ok(())
    }
}

/// Takes ringkv's lock, and returns its version.
async fn queue_and_create(connection: &mut Connection) -> Result<HeaderValue> {
    let began = Instant::now();
    loop {
        let path = format!("/v1/watch/lock?key=lock&waited_ms={}", began.elapsed().as_millis());
        let turn = connection.send(Request::get(path)).await?;
        ensure!(turn.status().is_success(), "the wait has returned {}", turn.status());
        if serde_json::from_slice::<Value>(turn.body())?["your_turn"] == false {
            continue;
        }

        let create = Request::put("/v1/kv/lock?ttl=30").header(IF_NONE_MATCH, "*");
        let response = connection.send(create).await?;
        if response.status() != StatusCode::PRECONDITION_FAILED {
            ensure!(response.status().is_success(), "the put has returned {}", response.status());
            return Ok(response.headers()[ETAG].clone());
        }
    }
}
