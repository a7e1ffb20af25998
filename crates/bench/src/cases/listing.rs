//! The case `listing`: the time to list a prefix before many keys are written, and 15 s after they
//! are removed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use kvapi::scan::{SCAN_PATH, ScanPage};
use loadgen::{Distribution, Plan, PlanOptions};

use super::Run;
use super::bulk::Action;
use super::observe::commits;
use super::writes::Errors;
use crate::cluster::{Cluster, System};
use crate::{http, redis};

/// A prefix to list, and its expected number of keys before the writes and after the removal.
struct Prefix {
    name: &'static str,
    text: &'static str,
    keys: u64,
}

/// The unrelated keys sort first, so that an iterator without an upper bound runs into the
/// tombstones.
const UNRELATED: Prefix = Prefix { name: "an unrelated prefix", text: "config-", keys: 50 };
const REMOVED: Prefix = Prefix { name: "the removed prefix", text: "jobs-", keys: 0 };
const PREFIXES: [Prefix; 2] = [UNRELATED, REMOVED];

/// Time from the last removal to the measurement.
const DELAY: Duration = Duration::from_secs(15);
/// Expiry has ended when no entry was committed for this long. A leader retries a lost removal
/// after 5 s.
const EXPIRY_QUIET: Duration = Duration::from_secs(6);
/// Pause between the listings that probe for errors.
const PROBE_PAUSE: Duration = Duration::from_millis(500);
/// Number of listings per measurement. The median is reported.
const LISTINGS: usize = 5;
/// Targets. Meeting either is enough.
const RATIO_MAX: f64 = 3.0;
const MILLIS_MAX: f64 = 10.0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Removal {
    Deleted,
    Expired,
}

pub fn run(run: &mut Run) -> Result<()> {
    measure(run, System::Ringkv, Removal::Deleted)?;
    measure(run, System::Ringkv, Removal::Expired)?;
    if run.has_system(System::Kvrocks) {
        measure(run, System::Kvrocks, Removal::Deleted)?;
    }
    Ok(())
}

fn measure(run: &mut Run, system: System, removal: Removal) -> Result<()> {
    let cluster = Cluster::start(system, &run.session.config)?;
    run.bulk(&cluster, &plan(&UNRELATED), 0..UNRELATED.keys, Action::Put)?;
    run.settle(&cluster)?;
    let before = [median_millis(&cluster, &UNRELATED)?, median_millis(&cluster, &REMOVED)?];
    let (put, verb) = match removal {
        Removal::Deleted => (Action::Put, "deleted"),
        Removal::Expired => (Action::PutWithTtl(run.sizes.ttl), "expired"),
    };
    run.bulk(&cluster, &plan(&REMOVED), 0..run.sizes.removed_keys, put)?;

    let should_stop = AtomicBool::new(false);
    let (removed, (probes, errors)) = std::thread::scope(|scope| {
        let prober = scope.spawn(|| probe(&cluster, &should_stop));
        let removed = remove(run, &cluster, removal);
        should_stop.store(true, Ordering::Relaxed);
        (removed, prober.join().expect("the prober does not panic"))
    });
    let subject = format!("{}, {} keys {verb}", system.name(), run.sizes.removed_keys);
    run.record(
        &format!("{subject}, from the last put to the last removal"),
        format!("{:.0} s", removed?.as_secs_f64()),
    );

    for (prefix, before) in PREFIXES.iter().zip(before) {
        let (after, is_met) = match median_millis(&cluster, prefix) {
            Ok(after) => (format!("{after:.1} ms"), after <= MILLIS_MAX.max(RATIO_MAX * before)),
            Err(error) => (format!("{error:#}"), false),
        };
        let (name, value) =
            (format!("{subject}, listing {}", prefix.name), format!("{before:.1} ms -> {after}"));
        match system == System::Ringkv {
            true => run.record_with_target(
                &name,
                value,
                &format!("<= {RATIO_MAX} times, or {MILLIS_MAX} ms"),
                is_met,
            ),
            false => run.record(&name, value),
        }
    }
    if system == System::Ringkv {
        let name = format!("{subject}, errors in {probes} listings meanwhile");
        run.record_with_target(&name, errors.to_string(), "none", errors.0.is_empty());
    }
    Ok(())
}

/// Removes the keys and waits until [`DELAY`] after the last removal. Returns how long the removal
/// took.
fn remove(run: &Run, cluster: &Cluster, removal: Removal) -> Result<Duration> {
    let started = Instant::now();
    let ended = match removal {
        Removal::Deleted => {
            run.bulk(cluster, &plan(&REMOVED), 0..run.sizes.removed_keys, Action::Delete)?;
            Instant::now()
        }
        // Leaders remove expired keys with log entries, and nothing else is written.
        Removal::Expired => {
            run.sleep(run.sizes.ttl)?;
            run.last_change(|| commits(cluster), 0, EXPIRY_QUIET)?
        }
    };
    run.sleep(DELAY.saturating_sub(ended.elapsed()))?;
    Ok(ended - started)
}

/// Lists the prefixes in turn. Returns the number of listings, and their errors.
fn probe(cluster: &Cluster, should_stop: &AtomicBool) -> (usize, Errors) {
    let (mut probes, mut errors) = (0, Errors::default());
    while !should_stop.load(Ordering::Relaxed) {
        if let Err(error) = list(cluster, &PREFIXES[probes % PREFIXES.len()]) {
            errors.count(format!("{error:#}"));
        }
        probes += 1;
        std::thread::sleep(PROBE_PAUSE);
    }
    (probes, errors)
}

fn median_millis(cluster: &Cluster, prefix: &Prefix) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..LISTINGS {
        let started = Instant::now();
        let found = list(cluster, prefix)?.unwrap_or(prefix.keys);
        times.push(started.elapsed());
        ensure!(found == prefix.keys, "{found} keys instead of {}", prefix.keys);
    }
    times.sort();
    Ok(times[LISTINGS / 2].as_secs_f64() * 1e3)
}

/// Lists the first 100 keys. Returns the number of keys for ringkv, and `None` for other systems.
fn list(cluster: &Cluster, prefix: &Prefix) -> Result<Option<u64>> {
    let (address, prefix) = (&cluster.addresses()[0], prefix.text);
    if cluster.system != System::Ringkv {
        let words = ["SCAN", "0", "MATCH", &format!("{prefix}*"), "COUNT", "100"];
        return redis::execute(address, &words.map(str::as_bytes)).map(|()| None);
    }
    let response =
        http::request(address, "GET", &format!("{SCAN_PATH}?prefix={prefix}&limit=100"), &[])?;
    match response.status {
        200 => Ok(Some(serde_json::from_str::<ScanPage>(&response.body)?.items.len() as u64)),
        status => Err(anyhow!(http::describe(status, response.body.as_bytes()))),
    }
}

fn plan(prefix: &Prefix) -> Plan {
    Plan::new(PlanOptions {
        seed: 0,
        keys: 1,
        read_share: 0.0,
        distribution: Distribution::Uniform,
        value_bytes: 100,
        key_prefix: prefix.text.to_owned(),
    })
}
