//! The case `etcd`: the Rust client with its defaults against etcd, with the better of two clients.
//! It prints the rows of the table in `docs/performance.md`.

use anyhow::{Result, ensure};

use super::cpu::{measure, start};
use super::{Run, median};
use crate::cluster::{Cluster, System};
use crate::session::{Driver, Load};

const CALLS_IN_FLIGHT: [usize; 3] = [1, 128, 1024];

pub fn run(run: &mut Run) -> Result<()> {
    ensure!(run.has_system(System::Etcd), "etcd is not installed");
    let (config, keys) = (run.session.config.clone(), run.session.results.effort.keys);
    let ringkv = start(&config, "now", &[])?;
    let etcd = Cluster::start(System::Etcd, &config)?;
    for cluster in [&ringkv, &etcd] {
        run.session.preload(cluster, &Load::small("put", 0.0, 1, keys))?;
    }
    for (name, read_share) in [("put", 0.0), ("get", 1.0)] {
        for calls in CALLS_IN_FLIGHT {
            compare(run, &ringkv, &etcd, &Load::small(name, read_share, calls, keys))?;
        }
    }
    Ok(())
}

fn compare(run: &mut Run, ringkv: &Cluster, etcd: &Cluster, load: &Load) -> Result<()> {
    let variants = [
        ("ringkv", ringkv, Driver::Multiplexed),
        ("etcd, a connection each", etcd, Driver::Raw),
        ("etcd, shared connections", etcd, Driver::Multiplexed),
    ];
    let mut samples = variants.map(|_| Vec::new());
    for _ in 0..run.rounds() {
        for ((_, cluster, driver), samples) in variants.into_iter().zip(&mut samples) {
            samples.push(measure(run, cluster, &Load { driver, ..load.clone() })?);
        }
    }
    let row = format!("{}, {} in flight", load.name, load.clients);
    let [ringkv_rate, separate_rate, shared_rate] = std::array::from_fn(|index| {
        let (rate, text) = median(samples[index].iter().map(|it| it.per_second), 0, "per second");
        let failures: u64 = samples[index].iter().map(|it| it.failures).sum();
        run.record(&format!("{row}: {}", variants[index].0), format!("{text}, {failures} failed"));
        rate.round()
    });
    // Divide the printed rates, not those of each round, so that a reader gets the same ratio.
    let etcd_rate = separate_rate.max(shared_rate);
    let ratio = ringkv_rate / etcd_rate;
    run.record(&row, format!("{ringkv_rate} / {etcd_rate} = {ratio:.1} times etcd"));
    Ok(())
}
