//! The cases `sick-node` and `no-false-alarm`.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use loadgen::Schedule;

use super::{beside, proxy_peers, throttle, wait_balanced};
use crate::cases::Run;
use crate::cases::shim::Shim;
use crate::cluster::Cluster;
use crate::session::{Driver, Load};

/// The time from the start of a sickness to the measurement.
const DETECTION: Duration = Duration::from_secs(20);
const SLOW: Duration = Duration::from_millis(100);
const HUNG: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Sickness {
    Syncs(Duration),
    HungReads,
    FrozenVolume,
    SlowLinks,
    StarvedCpu,
}

const SICKNESSES: [(&str, Sickness); 6] = [
    ("100 ms syncs", Sickness::Syncs(SLOW)),
    ("hung syncs", Sickness::Syncs(HUNG)),
    ("hung reads", Sickness::HungReads),
    ("a frozen volume", Sickness::FrozenVolume),
    ("100 ms links", Sickness::SlowLinks),
    ("a starved CPU", Sickness::StarvedCpu),
];

pub fn against_stopped(run: &mut Run) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &["--partitions", "16"])?;
    let load = Load { driver: Driver::Multiplexed, ..Load::small("mixed", 0.5, 8, 20_000) };
    run.session.preload(&cluster, &load)?;
    cluster.kvctl(&["dev", "stop", "n1"])?;
    for (name, sickness) in SICKNESSES {
        let shim = Shim::build(&run.session.config.dir)?;
        let proxies = if sickness == Sickness::SlowLinks {
            proxy_peers(run, &shim, Duration::ZERO)?
        } else {
            Vec::new()
        };
        cluster.kvctl_with(&shim.environment(), &["dev", "start", "n1"])?;
        wait_balanced(&cluster, 16)?;
        // The node measures the distances to its peers.
        run.sleep(Duration::from_secs(3))?;
        let mut starved = Vec::new();
        match sickness {
            Sickness::Syncs(delay) => shim.delay_syncs(delay)?,
            Sickness::HungReads => shim.start(HUNG)?,
            Sickness::FrozenVolume => shim.delay_all(HUNG)?,
            Sickness::SlowLinks => proxies.iter().for_each(|it| it.set_delay(SLOW)),
            Sickness::StarvedCpu => starved.push(cluster.pid_of("n1")?),
        }
        let measure = |duration| run.session.load(&cluster, &load, Schedule::Closed(duration));
        let while_sick = beside(
            || throttle(&starved, 0.1, SLOW),
            || {
                measure(DETECTION)
                    .and_then(|_| Ok((measure(run.sizes.load)?, sick_nodes(&cluster)?)))
            },
        );
        shim.delay_all(Duration::ZERO)?;
        let (sick, alarms) = while_sick?;
        cluster.kvctl(&["dev", "stop", "n1"])?;
        let stopped = measure(run.sizes.load)?;
        run.record_share(
            &format!("{name}, rate against n1 stopped"),
            (sick.per_second, stopped.per_second),
            80.0,
        );
        run.record_failures(name, &sick);
        let names_n1 = matches!(&alarms[..], [only] if only.starts_with("n1: "));
        run.record_with_target(&format!("{name}, alarm"), alarms.join("; "), "names n1", names_n1);
    }
    Ok(())
}

/// Overwrites large values, which keeps compactions running, beside a join and a spinning thread.
pub fn no_false_alarm(run: &mut Run) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &["--partitions", "16"])?;
    let load = Load { value_bytes: 2 << 10, ..Load::small("mixed", 0.5, 128, run.sizes.cold_keys) };
    let (half, mut alarms) = (Schedule::Closed(run.sizes.overwrite / 2), BTreeSet::new());
    let poll = || {
        alarms.extend(sick_nodes(&cluster).unwrap_or_else(|error| vec![format!("{error:#}")]));
        std::thread::sleep(Duration::from_secs(1));
    };
    let work = || {
        run.session.load(&cluster, &load, half)?;
        cluster.kvctl(&["dev", "add", "--zone", "z1"])?;
        cluster.stage_join("n4")?;
        cluster.kvctl(&["plan", "apply", "--yes"])?;
        run.session.load(&cluster, &load, half)
    };
    beside(poll, || beside(std::hint::spin_loop, work))?;
    let text =
        alarms.first().map_or("none".to_owned(), |it| format!("{}, such as {it}", alarms.len()));
    run.record_with_target("alarms for sick nodes", text, "none", alarms.is_empty());
    Ok(())
}

/// Returns the details of the alarms for sick nodes.
fn sick_nodes(cluster: &Cluster) -> Result<Vec<String>> {
    let status: kvapi::ClusterStatus =
        serde_json::from_value(cluster.admin_get(kvapi::admin::STATUS_PATH)?)?;
    let alarms = status
        .alarms
        .into_iter()
        .filter(|it| matches!(&*it.code, "node-degraded" | "node-stalled"));
    Ok(alarms.map(|it| it.detail).collect())
}
