//! The case `watches`: what a watcher costs unrelated writes, and how late a follower delivers a change.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::cases::cpu::measure;
use crate::cases::{Run, median};
use crate::cluster::{Cluster, System};
use crate::http::{Stream, request};
use crate::session::Load;

const CHANGES: usize = 40;
const COST_RATIO_MAX: f64 = 1.5;
const LAG_MILLIS_MAX: f64 = 5.0;
/// `watched` in base64, for etcd's JSON gateway.
const ETCD_KEY: &str = r#"{"key":"d2F0Y2hlZA=="}"#;

pub fn run(run: &mut Run) -> Result<()> {
    for nodes in ["3", "12"] {
        let ratios = (0..run.rounds()).map(|_| cost_ratio(run, nodes)).collect::<Result<_>>()?;
        let name = format!("CPU per put with a watcher on each of {nodes} nodes");
        run.record_at_most(&name, ratios, "times", COST_RATIO_MAX);
    }

    let lags = follower_lags(run, System::Ringkv)?;
    run.record_at_most("the last watcher after the first: ringkv", lags, "ms", LAG_MILLIS_MAX);
    if run.has_system(System::Etcd) {
        let lags = follower_lags(run, System::Etcd)?;
        run.record("the last watcher after the first: etcd", median(lags, 2, "ms").1);
    }
    Ok(())
}

/// Uses a new cluster, because partitions keep recording events after a watch.
fn cost_ratio(run: &mut Run, nodes: &str) -> Result<f64> {
    let cluster = Cluster::ringkv(&run.session.config, &["--nodes", nodes])?;
    let load = Load::small("put", 0.0, 32, 100_000);
    run.session.settle(&cluster)?;

    let alone = measure(run, &cluster, &load)?;
    let _watches = watch_on_each_node(&cluster)?;
    let watched = measure(run, &cluster, &load)?;
    Ok(watched.cost.server_micros / alone.cost.server_micros)
}

/// Returns the milliseconds between the first and the last delivery of each change.
fn follower_lags(run: &Run, system: System) -> Result<Vec<f64>> {
    let cluster = Cluster::start(system, &run.session.config)?;
    let (method, path, event) = match system {
        System::Etcd => ("POST", "/v3/kv/put", "\"events\""),
        _ => ("PUT", "/v1/kv/watched", "event: put"),
    };

    let receive = move |mut watch: Stream| -> Result<Vec<Instant>> {
        (0..CHANGES).map(|_| watch.read_until(event, 1).map(|_| Instant::now())).collect()
    };
    let watches = watch_on_each_node(&cluster)?.into_iter();
    let watchers: Vec<_> = watches.map(|watch| thread::spawn(move || receive(watch))).collect();

    for _ in 0..CHANGES {
        run.sleep(Duration::from_millis(70))?;
        let status = request(&cluster.addresses()[0], method, path, ETCD_KEY.as_bytes())?.status;
        ensure!(status < 300, "a put has returned {status}");
    }

    let arrivals =
        watchers.into_iter().map(|watcher| watcher.join().expect("a watcher does not panic"));
    let arrivals = arrivals.collect::<Result<Vec<_>>>()?;
    let lag = |change: usize| {
        let times = || arrivals.iter().map(|times| times[change]);
        Some((times().max()? - times().min()?).as_secs_f64() * 1e3)
    };
    Ok((0..CHANGES).filter_map(lag).collect())
}

fn watch_on_each_node(cluster: &Cluster) -> Result<Vec<Stream>> {
    let (path, body, confirmation) = match cluster.system {
        System::Etcd => ("/v3/watch", format!(r#"{{"create_request":{ETCD_KEY}}}"#), "created"),
        _ => ("/v1/watch?prefix=watched", String::new(), "event: progress"),
    };

    let open = |address: &String| {
        let mut watch = Stream::open(address, path, &body)?;
        watch.read_until(confirmation, 1)?;
        Ok(watch)
    };
    cluster.addresses().iter().map(open).collect()
}
