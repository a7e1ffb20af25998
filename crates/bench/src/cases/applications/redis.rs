//! The case `pipelines`: pipelined `SET`s under contention and with slow syncs, on three nodes and on one
//! Redis server that syncs every write.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadgen::{Distribution, Plan};

use crate::cases::cpu::start;
use crate::cases::shim::Shim;
use crate::cases::{Run, median};
use crate::cluster::{Cluster, ClusterConfig, System};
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
    distribution: Distribution,
    sync_delay: Duration,
}

const CONTENDED: Pipelines = Pipelines {
    name: "20 clients, 16 zipfian SETs",
    connections: 20,
    length: 16,
    distribution: Distribution::Zipf,
    sync_delay: Duration::ZERO,
};
const LOADS: [Pipelines; 3] = [
    CONTENDED,
    Pipelines { name: "20 clients, 100 zipfian SETs", length: 100, ..CONTENDED },
    Pipelines {
        name: "500 SETs, 5 ms syncs",
        connections: 1,
        length: 500,
        distribution: Distribution::Uniform,
        sync_delay: Duration::from_millis(5),
    },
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
        let load =
            Load { distribution: self.distribution, ..Load::small(self.name, 0.0, 1, 100_000) };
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

    vec![b"SET".to_vec(), key, plan.value(index).to_vec()]
}
