//! The cases `pipelines` and `large-values`: Redis commands on three nodes, and on one Redis server that
//! syncs every write.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadgen::{Distribution, Kind, Plan};

use crate::cases::cpu::start;
use crate::cases::shim::Shim;
use crate::cases::{Run, median};
use crate::cluster::{Cluster, ClusterConfig, System, metric};
use crate::redis::Connection;
use crate::session::Load;

type Command = Vec<Vec<u8>>;

struct Server {
    name: &'static str,
    cluster: Cluster,
    port: u16,
}

#[derive(Clone, Copy)]
struct Pipelines {
    name: &'static str,
    connections: usize,
    length: u64,
    read_share: f64,
    distribution: Distribution,
    sync_delay: Duration,
}

const SETS: Pipelines = Pipelines {
    name: "500 SETs",
    connections: 1,
    length: 500,
    read_share: 0.0,
    distribution: Distribution::Uniform,
    sync_delay: Duration::ZERO,
};
const CONTENDED: Pipelines =
    Pipelines { connections: 20, distribution: Distribution::Zipf, ..SETS };
const LOADS: [Pipelines; 6] = [
    Pipelines { name: "2 SETs", length: 2, ..SETS },
    Pipelines { name: "20 clients, 16 zipfian SETs", length: 16, ..CONTENDED },
    Pipelines { name: "20 clients, 100 zipfian SETs", length: 100, ..CONTENDED },
    SETS,
    Pipelines { name: "500 SETs, 5 ms syncs", sync_delay: Duration::from_millis(5), ..SETS },
    Pipelines { name: "1,000 GETs", length: 1000, read_share: 1.0, ..SETS },
];

pub fn pipelines(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let shim = Shim::build(&run.session.config.dir)?;
    let config = ClusterConfig { environment: shim.environment(), ..run.session.config.clone() };
    let servers = start_servers(run, &config, baseline)?;

    for load in LOADS {
        shim.delay_syncs(load.sync_delay)?;

        let mut rates = vec![Vec::new(); servers.len()];
        for _ in 0..run.rounds() {
            for (server, rates) in servers.iter().zip(&mut rates) {
                run.session.settle(&server.cluster)?;
                rates.push(load.rate(server.port, run.session.results.effort.duration)?);
            }
        }

        for (server, rates) in servers.iter().zip(rates) {
            run.record(
                &format!("{}: {}", load.name, server.name),
                median(rates, 0, "per second").1,
            );
        }
    }
    Ok(())
}

pub fn large_values(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    // Each node leads some of the keys.
    const KEYS: usize = 12;
    const CALLS: usize = 10 * KEYS;

    let servers = start_servers(run, &run.session.config, baseline)?;
    let fields: String = (0..10_000).map(|field| format!(" f{field} {field:040}")).collect();
    for server in &servers {
        let mut connection = Connection::new(server.port);
        for key in 0..KEYS {
            connection.call(&words(&format!("HSET hash{key}{fields}")))?;
            connection.call(&words(&format!("SET string{key} {}", "v".repeat(500_000))))?;
        }
    }

    for pattern in
        ["HGET hash# f7", "TTL hash#", "EXISTS hash#", "STRLEN string#", "HSET hash# f7 @"]
    {
        for server in &servers {
            run.session.settle(&server.cluster)?;
            let mut connection = Connection::new(server.port);
            let bytes_before = peer_bytes(&server.cluster);

            let began = Instant::now();
            for call in 0..CALLS {
                let line = pattern.replace('#', &(call % KEYS).to_string());
                connection.call(&words(&line.replace('@', &call.to_string())))?;
            }
            let mut text = format!("{:.0?}", began.elapsed() / CALLS as u32);

            if let Some((before, after)) = bytes_before.zip(peer_bytes(&server.cluster)) {
                text += &format!(", {:.0} bytes between nodes", (after - before) / CALLS as f64);
            }
            let (command, _) = pattern.split_once(' ').expect("every command has a key");
            run.record(&format!("{command}: {}", server.name), text);
        }
    }
    Ok(())
}

fn start_servers(
    run: &Run,
    config: &ClusterConfig,
    baseline: Option<&Path>,
) -> Result<Vec<Server>> {
    ensure!(run.has_system(System::Redis), "Redis is not installed");
    let ringkv = |name, config: &ClusterConfig| {
        anyhow::Ok(Server {
            name,
            cluster: start(config, name, &["--redis"])?,
            port: config.port + 2,
        })
    };

    let mut servers = vec![ringkv("ringkv", config)?];
    if let Some(binaries) = baseline {
        let config = ClusterConfig {
            binaries: binaries.to_owned(),
            port: config.port + 100,
            ..config.clone()
        };
        servers.push(ringkv("baseline", &config)?);
    }

    let port = config.port + 200;
    servers.push(Server { name: "Redis", cluster: Cluster::single_redis(config, port)?, port });
    Ok(servers)
}

impl Pipelines {
    /// Returns the commands per second.
    fn rate(self, port: u16, length: Duration) -> Result<f64> {
        let load = Load {
            distribution: self.distribution,
            ..Load::small(self.name, self.read_share, 1, 100_000)
        };
        let plan = &*load.plan(0);

        let began = Instant::now();
        let commands = thread::scope(|scope| {
            let spawn = |number: u64| {
                scope.spawn(move || self.send(port, plan, number << 32, began + length))
            };
            let clients: Vec<_> = (0..self.connections as u64).map(spawn).collect();
            let counts =
                clients.into_iter().map(|client| client.join().expect("a client does not panic"));
            counts.sum::<Result<u64>>()
        })?;
        Ok(commands as f64 / began.elapsed().as_secs_f64())
    }

    /// Sends the plan's operations from index `first`, and returns their number.
    fn send(self, port: u16, plan: &Plan, first: u64, ends_at: Instant) -> Result<u64> {
        let mut connection = Connection::new(port);
        let mut next = first;

        while Instant::now() < ends_at {
            let commands: Vec<_> =
                (next..next + self.length).map(|index| command(plan, index)).collect();
            connection.pipeline(&commands)?;
            next += self.length;
        }
        Ok(next - first)
    }
}

fn command(plan: &Plan, index: u64) -> Command {
    let operation = plan.operation(index);
    let mut key = Vec::new();
    plan.write_key(operation.key, &mut key);

    match operation.kind {
        Kind::Get => vec![b"GET".to_vec(), key],
        Kind::Put => vec![b"SET".to_vec(), key, plan.value(index).to_vec()],
    }
}

fn words(line: &str) -> Command {
    line.split(' ').map(Vec::from).collect()
}

fn peer_bytes(cluster: &Cluster) -> Option<f64> {
    if cluster.system != System::Ringkv {
        return None;
    }
    cluster
        .addresses()
        .iter()
        .map(|address| metric(address, "ringkv_peer_received_bytes_total"))
        .sum()
}
