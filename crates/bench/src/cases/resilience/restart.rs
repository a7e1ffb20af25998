//! The case `rolling-restart`: each node is stopped and started under load, with distant zones.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadgen::{RunOptions, Schedule};

use super::{NODES, proxy_peers, wait_balanced};
use crate::cases::Run;
use crate::cases::shim::Shim;
use crate::cluster::{Cluster, ClusterConfig};
use crate::session::{Driver, Load};

/// The one-way delay.
const ZONE_DELAY: Duration = Duration::from_millis(30);
const PUTS_PER_SECOND: f64 = 2000.0;
const RETURN_MAX: Duration = Duration::from_secs(20);

pub fn run(run: &mut Run) -> Result<()> {
    let shim = Shim::build(&run.session.config.dir)?;
    let _proxies = proxy_peers(run, &shim, ZONE_DELAY)?;
    let config = ClusterConfig { environment: shim.environment(), ..run.session.config.clone() };
    let cluster = Cluster::ringkv(&config, &["--partitions", "16"])?;
    wait_balanced(&cluster, 16)?;
    let load = Load { driver: Driver::Multiplexed, ..Load::small("put", 0.0, 1000, 10_000) };
    let options =
        RunOptions { should_stop: Arc::default(), ..run.session.run_options(load.clients) };
    let restart = |slowest: Duration, node| {
        run.sleep(Duration::from_secs(2))?;
        cluster.kvctl(&["dev", "stop", node])?;
        let stopped = Instant::now();
        cluster.kvctl_with(&config.environment, &["dev", "start", node])?;
        wait_balanced(&cluster, 16).map(|()| slowest.max(stopped.elapsed()))
    };
    let (slowest, report) = std::thread::scope(|scope| {
        let schedule = Schedule::Open(PUTS_PER_SECOND, Duration::from_secs(3600));
        let (cluster, load, options) = (&cluster, &load, &options);
        let writer = scope.spawn(move || cluster.load(load, 0, schedule, options));
        let slowest = NODES.into_iter().try_fold(Duration::ZERO, restart);
        options.should_stop.store(true, Ordering::Relaxed);
        anyhow::Ok((slowest?, writer.join().expect("the load does not panic")?))
    })?;
    run.record_failures("puts", &report);
    let target = format!("<= {RETURN_MAX:?}");
    run.record_with_target(
        "leaderships are back after",
        format!("{slowest:.1?}"),
        &target,
        slowest <= RETURN_MAX,
    );
    Ok(())
}
