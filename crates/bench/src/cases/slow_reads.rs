//! The case `slow-reads`: writes that depend on stored data, while each disk read takes 1 ms
//! longer.
//!
//! The keys are cold: the nodes restart before each load, which empties memtables and cache, and a
//! load writes no key twice. A load continues where the previous one stopped, because the keys just
//! written sit together in a small file that the cache could hold.
//!
//! Even keys hold values and odd keys hold counters, so that the counters are spread over all
//! blocks.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use loadgen::{Plan, Write};
use test_faults::shim::CallCounts;

use super::Run;
use super::bulk::Action;
use super::observe::terms;
use super::shim::Shim;
use super::writes::{Errors, Keys, Writes};
use crate::cluster::{Cluster, ClusterConfig};
use crate::session::Load;

const NODE_ARGUMENTS: [&str; 3] = ["--", "--block-cache-bytes", "16MiB"];
const READ_DELAY: Duration = Duration::from_millis(1);
const CLIENTS: usize = 128;
/// Number of additional keys with a TTL, enough for every partition to have some.
const EXPIRING_KEYS: u64 = 3000;
/// Longer than the case runs, so no key expires.
const TTL: Duration = Duration::from_secs(3600);
/// Target: the minimum rate as a fraction of the plain put rate.
const SHARE_MIN: f64 = 0.5;

/// The state shared by all loads.
struct Setup {
    cluster: Cluster,
    shim: Shim,
    load: Load,
    /// Number of keys written by the previous loads.
    written: u64,
}

struct Sample {
    per_second: f64,
    p99_millis: f64,
    reads_per_write: f64,
    errors: Errors,
    calls: CallCounts,
    elections: u64,
}

pub fn run(run: &mut Run) -> Result<()> {
    let shim = Shim::build(&run.session.config.dir)?;
    let config = ClusterConfig { environment: shim.environment(), ..run.session.config.clone() };
    let cluster = Cluster::ringkv(&config, &NODE_ARGUMENTS)?;
    let load =
        Load { value_bytes: 1000, ..Load::small("put", 0.0, CLIENTS, 2 * run.sizes.cold_keys) };
    let plan = load.plan(0);
    run.bulk(&cluster, &plan, 0..load.keys, Action::PutWith(value_or_counter))?;

    let expiring = load.keys..load.keys + EXPIRING_KEYS;
    let mut setup = Setup { cluster, shim, load, written: 0 };
    // Plain puts are measured before and after the others, since the machine's speed drifts.
    let mut plain = vec![measure(run, &mut setup, Write::Put)?];
    let mut others = Vec::new();
    for (name, write) in [
        ("puts with If-Match", Write::IfMatch),
        ("incr", Write::Increment),
        ("puts with Idempotency-Key", Write::Idempotent),
    ] {
        others.push((name, measure(run, &mut setup, write)?));
    }
    ensure!(others[0].1.calls.reads > 0, "the shim saw no disk reads");
    plain.push(measure(run, &mut setup, Write::Put)?);
    // This load runs last: once a partition has expiring rows, every put must read its key.
    run.bulk(&setup.cluster, &plan, expiring, Action::PutWithTtl(TTL))?;
    others.push(("puts beside expiring keys", measure(run, &mut setup, Write::Put)?));

    for (when, sample) in ["before", "after"].iter().zip(&plain) {
        run.record(&format!("plain puts, {when}"), describe(sample));
    }
    let plain_per_second = plain[0].per_second.midpoint(plain[1].per_second);
    for (name, sample) in &others {
        let share = sample.per_second / plain_per_second;
        let value = format!("{:.0} % of plain puts; {}", share * 100.0, describe(sample));
        run.record_with_target(
            name,
            value,
            &format!(">= {} %", SHARE_MIN * 100.0),
            share >= SHARE_MIN,
        );
    }
    let samples: Vec<Sample> = others.into_iter().map(|(_, it)| it).chain(plain).collect();

    let sum = |count: fn(&Sample) -> u64| samples.iter().map(count).sum::<u64>();
    for (name, count) in [
        ("elections", sum(|it| it.elections)),
        ("pread calls on the core thread", sum(|it| it.calls.core_reads)),
        ("read-only opens on the core thread", sum(|it| it.calls.core_read_opens)),
    ] {
        run.record_with_target(name, count.to_string(), "0", count == 0);
    }
    let created = sum(|it| it.calls.core_write_opens);
    run.record("opens for writing on the core thread (new WAL files)", created.to_string());
    Ok(())
}

fn value_or_counter(plan: &Plan, key: u64) -> Bytes {
    if key.is_multiple_of(2) { plan.value(key) } else { Bytes::from("1") }
}

fn measure(run: &Run, setup: &mut Setup, write: Write) -> Result<Sample> {
    let Setup { cluster, shim, load, written } = setup;
    cluster.restart(&NODE_ARGUMENTS)?;
    run.settle(cluster)?;
    let terms_before = run.stable_terms(cluster)?;
    let keys = Keys::EachOnce { parity: u64::from(write == Write::Increment), first: *written };
    shim.start(READ_DELAY)?;
    let (report, errors) =
        Writes { load, write, keys, duration: run.sizes.load }.run(run.session, cluster)?;
    let calls = shim.stop()?;
    *written += report.operations + CLIENTS as u64;
    Ok(Sample {
        per_second: report.per_second,
        p99_millis: report.puts.map_or(f64::NAN, |puts| puts.latency_us.p99 / 1e3),
        reads_per_write: calls.reads as f64 / report.operations.max(1) as f64,
        errors,
        calls,
        elections: terms(cluster)?.saturating_sub(terms_before),
    })
}

fn describe(sample: &Sample) -> String {
    let Sample { per_second, p99_millis, reads_per_write, errors, calls, elections } = sample;
    format!(
        "{per_second:.0}/s, p99 {p99_millis:.0} ms, {reads_per_write:.1} preads per write, {} on the core thread, \
         {elections} elections, errors: {errors}",
        calls.core_reads
    )
}
