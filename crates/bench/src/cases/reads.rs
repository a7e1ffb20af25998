//! The case `reads`: the cost of linearizable gets through each interface, against an earlier release.
//!
//! The clusters run side by side and take turns in each round, on loopback and with 1 ms between zones.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::cpu::{self, cpu, record_ratio};
use super::zipfian::{Delay, Setup};
use super::{Run, median};
use crate::results::Sample;
use crate::session::{Driver, Load, SentTo};

const CALLS_IN_FLIGHT: usize = 128;
/// Each interface, and the target for its CPU time.
const INTERFACES: [(&str, Driver, SentTo, f64); 4] = [
    ("HTTP/1.1, leader", Driver::Raw, SentTo::Leader, 1.15),
    ("HTTP/1.1, any node", Driver::Raw, SentTo::AnyNode, 1.15),
    ("Redis, any node", Driver::Redis, SentTo::AnyNode, 1.15),
    ("multiplexed, leader", Driver::Multiplexed, SentTo::Leader, 1.4),
];

pub fn run(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let baseline = baseline.context("pass --baseline with the binaries of an earlier release")?;
    [Delay::None, Delay::NearZones].into_iter().try_for_each(|delay| compare(run, baseline, delay))
}

fn compare(run: &mut Run, baseline: &Path, delay: Delay) -> Result<()> {
    let keys = run.session.results.effort.keys;
    let setups = [Setup::start(run, 0, delay, &[])?, Setup::of(run, baseline, 1, delay, &[])?];
    for setup in &setups {
        run.session.preload(&setup.cluster, &Load::small("put", 0.0, 1, keys))?;
    }

    for (name, driver, sent_to, ratio_max) in INTERFACES {
        let load = Load { driver, sent_to, ..Load::small(name, 1.0, CALLS_IN_FLIGHT, keys) };
        let [now, before] = alternate(run, &setups, &load)?;

        let name = format!("{}, {name}", delay.name());
        record_ratio(run, &format!("{name}: CPU"), (cpu(&now), cpu(&before)), ratio_max);
        record_medians(run, &format!("{name}: rate"), [&now, &before], "per second", |it| {
            it.per_second
        });
    }

    for (name, sent_to) in
        [("one get, leader", SentTo::Leader), ("one get, any node", SentTo::AnyNode)]
    {
        let load = Load { sent_to, ..Load::small(name, 1.0, 1, keys) };
        let [now, before] = alternate(run, &setups, &load)?;

        let latency = |sample: &Sample| sample.gets.as_ref().map_or(f64::NAN, |it| it.p50);
        record_medians(run, &format!("{}, {name}", delay.name()), [&now, &before], "µs", latency);
    }
    Ok(())
}

fn alternate(run: &mut Run, setups: &[Setup; 2], load: &Load) -> Result<[Vec<Sample>; 2]> {
    let samples = cpu::alternate(run, setups.each_ref().map(|setup| &setup.cluster), load)?;

    let failures: u64 = samples.iter().flatten().map(|sample| sample.failures).sum();
    ensure!(failures == 0, "{}: {failures} gets failed", load.name);
    Ok(samples)
}

fn record_medians(
    run: &mut Run,
    name: &str,
    samples: [&[Sample]; 2],
    unit: &str,
    figure: impl Fn(&Sample) -> f64,
) {
    let [now, before] = samples.map(|samples| median(samples.iter().map(&figure), 0, unit).1);
    run.record(name, format!("{now} against {before}"));
}
