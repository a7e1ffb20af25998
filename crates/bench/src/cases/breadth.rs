//! The part `breadth`: each feature through each interface, at sizes on both sides of its thresholds.
//!
//! One client does the work, so the part finds cliffs and says nothing about contention. [`features`]
//! is the table, [`job`] describes one run, [`clients`] executes it, [`meter`] measures it, and
//! [`report`] ranks the rows.

mod clients;
mod features;
mod job;
mod meter;
mod report;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;

use self::clients::{Client, Driver, Interface, Peer, Python};
use self::features::{FEATURES, Feature, Setting, Stage};
use self::job::{Job, Work};
use self::meter::{Cost, Meter};
use self::report::Row;
use super::Run;
use super::cpu::start;
use crate::cluster::{Cluster, ClusterConfig, System};

/// A round repeats its job for this part of `--duration`.
const ROUND_DIVISOR: u32 = 50;
/// A row begins no further round after this part of `--duration`.
const ROW_DIVISOR: u32 = 3;
/// A node begins to compact within this time after a burst of deletions.
const COMPACTION_DELAY: Duration = Duration::from_millis(2500);
/// The distance from the first port to the ports of a restore's or a mirror's destination.
const DESTINATION_PORT_OFFSET: u16 = 50;

/// The options of the part.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Options of the part `breadth`")]
#[group(id = "breadth")]
pub struct Options {
    /// Features to measure with their neighbors, separated by commas [default: all].
    #[arg(
        long = "feature",
        value_delimiter = ',',
        value_name = "NAME",
        value_parser = PossibleValuesParser::new(FEATURES.iter().map(|it| it.name))
    )]
    features: Vec<String>,
    /// Interfaces to measure, separated by commas [default: all].
    #[arg(long = "interface", value_enum, value_delimiter = ',', value_name = "NAME")]
    interfaces: Vec<Interface>,
    /// Do not compare with etcd, Kvrocks and redis-py.
    #[arg(long)]
    no_peers: bool,
    /// Seed of the sizes.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Python interpreter that can import `ringkv`, and `redis` for the comparison.
    #[arg(long, default_value = "python3", value_name = "PATH")]
    python: PathBuf,
}

/// The running systems.
struct Bench<'a, 'b> {
    run: &'a Run<'b>,
    python: Python,
    ringkv: Option<(Stage, Cluster)>,
    /// etcd and Kvrocks, if they are compared.
    peers: Vec<Cluster>,
    has_redis_py: bool,
    /// The system and the prefix of each set of keys that is stored.
    filled: BTreeSet<(&'static str, String)>,
}

pub(super) fn run(run: &mut Run, options: &Options) -> Result<()> {
    let python = Python::new(&options.python);
    let has_python = has_module(run, &python, "ringkv");
    let has_redis_py = has_python && !options.no_peers && has_module(run, &python, "redis");

    let mut rows = plan(options);
    rows.retain(|row| has_python || row.interface != Interface::Python);
    let peers = if options.no_peers { Vec::new() } else { start_peers(run) };

    let mut bench =
        Bench { run, python, ringkv: None, peers, has_redis_py, filled: BTreeSet::new() };
    let finished = bench.measure_all(&mut rows);
    drop(bench);

    run.record("seed", options.seed.to_string());
    for line in report::rank(&rows) {
        run.record_with_target(&line.name, line.text, report::TARGET, line.is_met);
    }
    finished
}

fn has_module(run: &mut Run, python: &Python, module: &str) -> bool {
    let has_module = python.can_import(module);
    if !has_module {
        leave_out(run, format!("Python cannot import `{module}`; see --python"));
    }
    has_module
}

fn leave_out(run: &mut Run, reason: String) {
    eprintln!("left out: {reason}");
    run.session.results.left_out.push(reason);
}

fn start_peers(run: &mut Run) -> Vec<Cluster> {
    let mut peers = Vec::new();
    for system in [System::Etcd, System::Kvrocks] {
        let started = match system {
            _ if !run.has_system(system) => continue,
            System::Kvrocks => Cluster::with_replicas(system, &run.session.config),
            _ => Cluster::start(system, &run.session.config),
        };
        match started {
            Ok(cluster) => peers.push(cluster),
            Err(error) => leave_out(run, format!("{error:#}")),
        }
    }
    peers
}

/// Returns the selected rows, in an order that starts each cluster once.
fn plan(options: &Options) -> Vec<Row> {
    let is_named = |feature: &&Feature| {
        options.features.is_empty() || options.features.iter().any(|name| name == feature.name)
    };
    let named = FEATURES.iter().filter(is_named);
    let names: BTreeSet<_> = named.flat_map(|it| [Some(it.name), it.neighbor]).flatten().collect();

    let mut rows = Vec::new();
    for feature in FEATURES.iter().filter(|it| names.contains(it.name)) {
        for point in feature.points(options.seed) {
            rows.extend(feature.interfaces.iter().map(|it| Row::new(feature, *it, point)));
        }
    }

    rows.retain(|row| options.interfaces.is_empty() || options.interfaces.contains(&row.interface));
    rows.sort_by_key(|row| row.feature.stage(row.point.size));
    rows
}

impl Bench<'_, '_> {
    /// Measures the rows, and stores each failure in its row. Fails only if the run is interrupted.
    fn measure_all(&mut self, rows: &mut [Row]) -> Result<()> {
        let is_same_job = |one: &Row, other: &Row| {
            one.feature.name == other.feature.name && one.point == other.point
        };

        let mut has_tombstones = false;
        for rows in rows.chunk_by_mut(is_same_job) {
            let leaves_tombstones = rows[0].feature.work.leaves_tombstones();
            if has_tombstones && !leaves_tombstones {
                self.wait_for_compaction()?;
            }
            has_tombstones = leaves_tombstones;

            let began = Instant::now();
            let mut peer_costs = Vec::new();

            for row in &mut *rows {
                let cost = self.measure_or_recover(row, Driver::Own(row.interface));
                self.run.session.check_interrupted()?;
                row.cost = Some(cost);

                let Some(peer) = self.peer_of(row) else { continue };
                if peer_costs.iter().all(|(measured, _)| *measured != peer) {
                    peer_costs.push((peer, self.measure_or_recover(row, Driver::Peer(peer))));
                }
                row.peer = peer_costs.iter().find(|(measured, _)| *measured == peer).cloned();
            }

            let Row { feature, point, .. } = &rows[0];
            eprintln!("  ... {}, {} ({:.1?})", feature.name, point.size, began.elapsed());
        }
        Ok(())
    }

    /// Waits for the compaction that follows deletions, so that the next rows do not pay for it.
    fn wait_for_compaction(&self) -> Result<()> {
        let Some((_, cluster)) = &self.ringkv else { return Ok(()) };
        self.run.sleep(COMPACTION_DELAY)?;
        self.run.session.settle(cluster)
    }

    /// Returns the peer that a row is compared with. Thresholds are ringkv's own, so they have none.
    fn peer_of(&self, row: &Row) -> Option<Peer> {
        let peer = row.interface.peer();
        let is_running = match peer.system() {
            System::Ringkv => self.has_redis_py,
            system => self.peers.iter().any(|it| it.system == system),
        };
        let is_comparable = row.feature.has_peers && peer.offers(row.feature.work);
        (is_running && is_comparable && !row.point.is_at_threshold).then_some(peer)
    }

    /// Measures a row. After a failure that has cost a node, the next row gets a new cluster.
    fn measure_or_recover(&mut self, row: &Row, driver: Driver) -> Result<Cost, String> {
        let cost = self.measure(row, driver);

        let is_broken = |(_, cluster): &(Stage, Cluster)| Meter::start(&[cluster]).is_err();
        if cost.is_err() && self.ringkv.as_ref().is_some_and(is_broken) {
            self.stop_ringkv();
        }
        cost.map_err(|error| format!("{error:#}"))
    }

    fn stop_ringkv(&mut self) {
        self.python.stop();
        self.ringkv = None;
        self.filled.retain(|(system, _)| *system != System::Ringkv.name());
    }

    fn enter(&mut self, stage: Stage) -> Result<()> {
        if self.ringkv.as_ref().is_some_and(|(current, _)| *current == stage) {
            return Ok(());
        }

        self.stop_ringkv();
        let partitions = if stage == Stage::ManyPartitions { "1024" } else { "256" };
        let arguments = ["--redis", "--partitions", partitions];
        let cluster = Cluster::ringkv(&self.run.session.config, &arguments)?;

        self.run.stable_terms(&cluster)?;
        self.ringkv = Some((stage, cluster));
        Ok(())
    }

    fn measure(&mut self, row: &Row, driver: Driver) -> Result<Cost> {
        self.enter(row.feature.stage(row.point.size))?;

        let system = driver.system();
        let mut clusters = self.ringkv.iter().map(|(_, cluster)| cluster).chain(&self.peers);
        let cluster =
            clusters.find(|it| it.system == system).context("the system is not running")?;
        let mut job = row.feature.job(row.point.size);

        if job.work.needs_keys() && !self.filled.contains(&(system.name(), job.prefix.clone())) {
            clients::fill(cluster, &job)?;
            self.filled.insert((system.name(), job.prefix.clone()));
        }
        if matches!(job.work, Work::Watch | Work::Resume) {
            clients::start_feeds(cluster, &job)?;
            if job.work == Work::Resume {
                job.resume_from = clients::fall_behind(cluster, &job)?;
            }
            self.run.session.settle(cluster)?;
        }

        let limit = match row.feature.setting {
            Setting::Limit(flag, amount) if system == System::Ringkv => Some([flag, amount]),
            _ => None,
        };
        if let Some([flag, amount]) = limit {
            cluster.kvctl(&["limit", "set", &job.prefix, flag, amount])?;
            self.run.session.settle(cluster)?;
        }

        let mut client =
            Client::new(driver, cluster, &mut self.python, &self.run.session.config.dir)?;
        let cost = rounds(self.run, &mut client, &job);

        if limit.is_some() {
            cluster.kvctl(&["limit", "rm", &job.prefix])?;
        }
        cost
    }
}

/// Returns the median cost of one run of a job. A slow job gets only one round.
fn rounds(run: &Run, client: &mut Client, job: &Job) -> Result<Cost> {
    let duration = run.session.results.effort.duration;
    let began = Instant::now();
    let mut costs = Vec::new();

    for _ in 0..run.rounds() {
        let destination =
            job.work.needs_destination().then(|| start_destination(run)).transpose()?;
        let length =
            if job.work.is_repeatable() { duration / ROUND_DIVISOR } else { Duration::ZERO };
        costs.push(round(client, job, destination.as_ref(), length)?);

        if job.work.deletes_keys() {
            clients::fill(client.cluster(), job)?;
        }
        if began.elapsed() >= duration / ROW_DIVISOR {
            break;
        }
    }
    Ok(Cost::median(&costs))
}

/// Runs a job at least once, and until `length` has passed.
fn round(
    client: &mut Client,
    job: &Job,
    destination: Option<&Cluster>,
    length: Duration,
) -> Result<Cost> {
    let clusters: Vec<_> = [client.cluster()].into_iter().chain(destination).collect();
    let meter = Meter::start(&clusters)?;
    let began = Instant::now();

    let mut runs = 0;
    let mut python_time = Duration::ZERO;
    while runs == 0 || began.elapsed() < length {
        python_time += client.execute(job, destination)?;
        runs += 1;
    }
    meter.finish(runs, python_time)
}

fn start_destination(run: &Run) -> Result<Cluster> {
    let config = &run.session.config;
    let config = ClusterConfig { port: config.port + DESTINATION_PORT_OFFSET, ..config.clone() };

    let cluster = start(&config, "destination", &[])?;
    run.stable_terms(&cluster)?;
    Ok(cluster)
}
