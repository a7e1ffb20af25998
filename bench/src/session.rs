//! A run of the benchmark: puts loads on clusters and keeps what they cost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use loadgen::{Distribution, Intensity, Plan, PlanOptions, Report, Schedule, UNFINISHED};

use crate::cluster::{Cluster, Place};
use crate::machine::{self, Usage};
use crate::results::{Cost, Idle, Part, Results, Sample};

/// Threads of the load generator at the most, as in `kvctl bench`.
const THREADS_MAX: usize = 2;
/// A cluster is quiet when its servers use less than this share of one core beyond what they use when idle.
const QUIET_SHARE: f64 = 0.2;
/// What is left to do after a load is waited for this long at the most.
const SETTLE_MAX: Duration = Duration::from_secs(15);
/// Time between two looks at what servers use.
const SETTLE_LOOK: Duration = Duration::from_millis(250);
/// Clients that write the keys before a load at the most, and bytes that they have under way.
const PRELOAD_CLIENTS: usize = 128;
const PRELOAD_BYTES: usize = 4 << 20;
/// How often they try.
const PRELOAD_ATTEMPTS: usize = 3;
/// Time for which a cluster is watched that does nothing.
const IDLE: Duration = Duration::from_secs(3);

/// A run under way.
pub struct Session {
    /// Where clusters run.
    pub place: Place,
    /// What was found out so far.
    pub results: Results,
    /// Set when the user wants it to end.
    pub is_ended: Arc<AtomicBool>,
    /// The share of a core that the cluster at hand uses when idle, where that is too much to ignore.
    pub idle_share: f64,
}

/// A load, but for what the part varies.
#[derive(Clone, Debug)]
pub struct Load {
    /// Its name.
    pub name: &'static str,
    /// Clients, each with one request in flight.
    pub clients: usize,
    /// Number of keys.
    pub keys: u64,
    /// Bytes of each value.
    pub value_bytes: usize,
    /// Share of reads.
    pub read_share: f64,
    /// How keys are chosen.
    pub distribution: Distribution,
    /// Which node clients ask.
    pub sent_to: SentTo,
}

/// Which node clients ask.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SentTo {
    /// The leader of the key.
    Leader,
    /// Each client one of the nodes, as behind a load balancer.
    AnyNode,
}

impl Load {
    /// Small values, all keys alike.
    pub fn small(name: &'static str, read_share: f64, clients: usize, keys: u64) -> Self {
        let distribution = Distribution::Uniform;
        Self {
            name,
            clients,
            keys,
            value_bytes: 256,
            read_share,
            distribution,
            sent_to: SentTo::Leader,
        }
    }

    /// Its operations.
    pub fn plan(&self, seed: u64) -> Arc<Plan> {
        Arc::new(Plan::new(PlanOptions {
            seed,
            keys: self.keys,
            read_share: self.read_share,
            distribution: self.distribution,
            value_bytes: self.value_bytes,
            // Loads with values of one size share their keys.
            key_prefix: format!("{}-", self.value_bytes),
        }))
    }
}

impl Session {
    /// Puts a load on a cluster for a while, and keeps the result.
    pub fn measure(
        &mut self,
        part: Part,
        cluster: &Cluster,
        load: &Load,
        varied: f64,
    ) -> Result<()> {
        self.check()?;
        let (usage, syncs, own) = (cluster.usage(), cluster.syncs(), own_usage());
        let (busy, started) = (machine::busy(), Instant::now());
        let schedule = self.results.effort.schedule();
        let seed = self.results.samples.len() as u64;
        let report = cluster.load(load, seed, schedule, &self.intensity(load.clients))?;
        let client = own_usage().processor.saturating_sub(own.processor);
        let server = cluster.usage().processor.saturating_sub(usage.processor);
        let others = (machine::busy() - busy).saturating_sub(client + server).as_secs_f64();
        let capacity = started.elapsed().as_secs_f64() * self.results.machine.cores as f64;
        // What a load leaves to be done later belongs to its cost.
        self.settle(cluster)?;
        let (usage_now, syncs_now) = (cluster.usage(), cluster.syncs());
        let operations = report.operations.max(1) as f64;
        let server = usage_now.processor.saturating_sub(usage.processor);
        let written = usage_now.written_bytes.saturating_sub(usage.written_bytes);
        let cost = Cost {
            server_micros: server.as_secs_f64() * 1e6 / operations,
            client_micros: client.as_secs_f64() * 1e6 / operations,
            written_bytes: written as f64 / operations,
            syncs: syncs_now.zip(syncs).map(|(now, before)| (now - before) / operations),
        };
        // What was still under way at the end has not failed.
        let failures = report.errors.iter().filter(|(kind, _)| *kind != UNFINISHED);
        let failures = failures.map(|(_, count)| count).sum();
        self.results.samples.push(Sample {
            part,
            system: cluster.system,
            load: load.name.to_owned(),
            varied,
            per_second: report.per_second,
            gets: report.gets.map(|gets| gets.latency_us),
            puts: report.puts.map(|puts| puts.latency_us),
            failures,
            cost,
            others_share: others / capacity,
        });
        Ok(())
    }

    /// Puts a load on a cluster without keeping what it cost.
    pub fn load(&self, cluster: &Cluster, load: &Load, schedule: Schedule) -> Result<Report> {
        cluster.load(load, 0, schedule, &self.intensity(load.clients))
    }

    /// Writes all keys of a load once; again if a busy machine was too slow for some.
    pub fn preload(&self, cluster: &Cluster, load: &Load) -> Result<()> {
        // Large values one after the other: nodes refuse what they have no memory for.
        let clients = (PRELOAD_BYTES / load.value_bytes).clamp(1, PRELOAD_CLIENTS);
        let mut errors = BTreeMap::new();
        for _ in 0..PRELOAD_ATTEMPTS {
            let report = cluster.load(load, 0, Schedule::Preload, &self.intensity(clients))?;
            self.settle(cluster)?;
            if report.operations >= load.keys {
                return Ok(());
            }
            errors = report.errors;
        }
        bail!("{}: not all keys could be written: {errors:?}", cluster.system.name())
    }

    /// Watches a cluster that does nothing.
    pub fn watch_idle(&mut self, cluster: &Cluster, partitions: Option<u32>) -> Result<()> {
        self.settle(cluster)?;
        let (before, started) = (cluster.usage(), Instant::now());
        std::thread::sleep(IDLE);
        let now = cluster.usage();
        self.results.idle.push(Idle {
            system: cluster.system,
            partitions,
            processor_share: share(before, now, started),
            resident_bytes: now.resident_bytes,
        });
        Ok(())
    }

    /// Waits until the servers have nothing to do.
    pub fn settle(&self, cluster: &Cluster) -> Result<()> {
        let deadline = Instant::now() + SETTLE_MAX;
        let mut before = cluster.usage();
        while Instant::now() < deadline {
            self.check()?;
            let started = Instant::now();
            std::thread::sleep(SETTLE_LOOK);
            let now = cluster.usage();
            if share(before, now, started) < self.idle_share + QUIET_SHARE {
                break;
            }
            before = now;
        }
        self.check()
    }

    /// Fails if the user wants the run to end.
    pub fn check(&self) -> Result<()> {
        match self.is_ended.load(Ordering::Relaxed) {
            true => bail!("interrupted"),
            false => Ok(()),
        }
    }

    /// This many clients, until the user wants the run to end.
    pub fn intensity(&self, clients: usize) -> Intensity {
        Intensity {
            connections: clients,
            threads: self.results.machine.cores.min(THREADS_MAX),
            slot: None,
            is_ended: Arc::clone(&self.is_ended),
        }
    }
}

fn own_usage() -> Usage {
    Usage::of([std::process::id()])
}

fn share(before: Usage, now: Usage, started: Instant) -> f64 {
    let used = now.processor.saturating_sub(before.processor);
    used.as_secs_f64() / started.elapsed().as_secs_f64()
}
