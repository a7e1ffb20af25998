//! The case `overwrite`: clients overwrite a data set faster than a rate-limited compaction can
//! follow.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Result;
use loadgen::Write;
use studies::in_bytes;

use super::bulk::Action;
use super::observe::terms;
use super::writes::{Keys, Writes};
use super::{FIXED_MEMORY, Run};
use crate::cluster::Cluster;
use crate::http;
use crate::machine::Usage;
use crate::session::Load;

const LIMIT_FLAG: &str = "--compaction-bytes-per-second";
/// Too small for blob files, so that compactions have to rewrite the values.
const VALUE_BYTES: usize = 2000;
const CLIENTS: usize = 128;
/// The only error that clients may see.
const OVERLOADED: &str = "503 overloaded";
/// Memory counts as bounded if its peak in the second half is at most this many times the peak in
/// the first.
const GROWTH_MAX: f64 = 1.25;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

pub fn run(run: &mut Run, limit: &str) -> Result<()> {
    let mut cluster = Cluster::ringkv(&run.session.config, &FIXED_MEMORY)?;
    let keys = run.sizes.overwritten_bytes / VALUE_BYTES as u64;
    let load = Load { value_bytes: VALUE_BYTES, ..Load::small("put", 0.0, CLIENTS, keys) };
    run.bulk(&cluster, &load.plan(0), 0..keys, Action::Put)?;
    run.settle(&cluster)?;
    let help = Command::new(run.session.config.binaries.join("kvnode")).arg("--help").output()?;
    if String::from_utf8_lossy(&help.stdout).contains(LIMIT_FLAG) {
        cluster.restart(&[&FIXED_MEMORY[..], &[LIMIT_FLAG, limit]].concat())?;
        run.record("compaction limit", format!("{limit}/s"));
    } else {
        run.record("compaction limit", format!("none: this kvnode has no {LIMIT_FLAG}"));
    }

    let terms_before = run.stable_terms(&cluster)?;
    let duration = run.sizes.overwrite;
    let writes = Writes { load: &load, write: Write::Put, keys: Keys::Random, duration };
    let (peaks, written) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| writes.run(run.session, &cluster));
        let peaks = [(); 2].map(|()| peak_resident_bytes(run, &cluster, duration / 2));
        (peaks, writer.join().expect("the load generator does not panic"))
    });
    let ((report, mut errors), [first, second]) = (written?, peaks);

    let latency = report.puts.map_or(String::new(), |puts| {
        format!(
            ", p99 {:.0} ms, longest {:.0} ms",
            puts.latency_us.p99 / 1e3,
            puts.latency_us.max / 1e3
        )
    });
    let name = format!(
        "accepted puts, {} overwritten for {} s",
        in_bytes(run.sizes.overwritten_bytes),
        duration.as_secs()
    );
    run.record(&name, format!("{:.0}/s{latency}", report.per_second));
    run.record(OVERLOADED, errors.0.remove(OVERLOADED).unwrap_or(0).to_string());
    run.record("backlog of the worst node at the end", backlog(&cluster));
    run.record_with_target("other errors", errors.to_string(), "none", errors.0.is_empty());
    let value =
        format!("{} in the first half, {} in the second", in_bytes(first), in_bytes(second));
    let is_bounded = second as f64 <= GROWTH_MAX * first as f64;
    run.record_with_target(
        "peak resident memory of a node",
        value,
        &format!("grows <= {GROWTH_MAX} times"),
        is_bounded,
    );
    let elections = terms(&cluster)?.saturating_sub(terms_before);
    run.record_with_target("elections", elections.to_string(), "0", elections == 0);
    Ok(())
}

/// Samples the nodes for `duration` and returns the highest resident memory of any node.
fn peak_resident_bytes(run: &Run, cluster: &Cluster, duration: Duration) -> u64 {
    let (started, mut reported, mut peak) = (Instant::now(), Instant::now(), 0);
    while started.elapsed() < duration && run.sleep(POLL_INTERVAL).is_ok() {
        let resident = cluster.servers().iter().map(|pid| Usage::of([*pid]).resident_bytes);
        peak = resident.fold(peak, u64::max);
        if reported.elapsed() >= PROGRESS_INTERVAL {
            eprintln!("  ... overwriting, peak resident memory {}", in_bytes(peak));
            reported = Instant::now();
        }
    }
    peak
}

/// Describes the compaction backlog. Without a backlog the targets mean little, and the limit
/// should be lowered.
fn backlog(cluster: &Cluster) -> String {
    let pages: Vec<_> =
        cluster.addresses().iter().flat_map(|it| http::get(it, "/metrics")).collect();
    let highest = |name: &str| {
        let lines = pages.iter().flat_map(|page| page.lines()).filter(|it| it.starts_with(name));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok()).fold(0.0, f64::max) as u64
    };
    let pending = in_bytes(highest("ringkv_store_pending_compaction_bytes"));
    format!("{} level-0 files, {pending} pending compaction", highest("ringkv_store_level0_files"))
}
