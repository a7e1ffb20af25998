//! The case `gets`: the cost of a uniformly random get before and after the data grows tenfold.

use anyhow::{Result, ensure};
use loadgen::{Schedule, UNFINISHED};
use studies::in_bytes;

use super::Run;
use super::bulk::Action;
use crate::cluster::{Cluster, System};
use crate::session::Load;

/// One server with a cache of 8 MiB. Few partitions make loading fast.
const RINGKV: [&str; 9] =
    ["--nodes", "1", "--zones", "1", "--partitions", "16", "--", "--block-cache-bytes", "8MiB"];
const KVROCKS: [&str; 2] = ["--rocksdb.block_cache_size", "8"];
const VALUE_BYTES: usize = 60;
const CLIENTS: usize = 64;
/// Targets for the tenfold data set.
const CPU_RATIO_MAX: f64 = 1.3;
const READ_KIB_MAX: f64 = 24.0;

/// The cost of one get.
struct Cost {
    cpu_micros: f64,
    read_kib: f64,
}

pub fn run(run: &mut Run) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &RINGKV)?;
    let (ratio, kib) = grow(run, cluster, &RINGKV)?;
    let (cpu_target, read_target) =
        (format!("<= {CPU_RATIO_MAX} times"), format!("<= {READ_KIB_MAX} KiB"));
    run.record_with_target(
        "ringkv, CPU per get at ten times the keys",
        format!("{ratio:.2} times"),
        &cpu_target,
        ratio <= CPU_RATIO_MAX,
    );
    run.record_with_target(
        "ringkv, read per get at ten times the keys",
        format!("{kib:.1} KiB"),
        &read_target,
        kib <= READ_KIB_MAX,
    );
    if run.has_system(System::Kvrocks) {
        let cluster = Cluster::kvrocks(&run.session.config, &KVROCKS)?;
        let (ratio, _) = grow(run, cluster, &KVROCKS)?;
        run.record("Kvrocks, CPU per get at ten times the keys", format!("{ratio:.2} times"));
    }
    Ok(())
}

/// Measures at both sizes. Returns the ratio of CPU time, and the KiB read per get at the larger
/// size.
fn grow(run: &mut Run, mut cluster: Cluster, arguments: &[&str]) -> Result<(f64, f64)> {
    let keys = run.sizes.get_keys;
    let mut step = |from, to| {
        let load = Load { value_bytes: VALUE_BYTES, ..Load::small("get", 1.0, CLIENTS, to) };
        run.bulk(&cluster, &load.plan(0), from..to, Action::Put)?;
        // Otherwise the memtables would serve a larger share of the smaller data set.
        cluster.restart(arguments)?;
        run.settle(&cluster)?;
        measure(run, &cluster, &load)
    };
    let (small, large) = (step(0, keys)?, step(keys, 10 * keys)?);
    Ok((large.cpu_micros / small.cpu_micros, large.read_kib))
}

fn measure(run: &mut Run, cluster: &Cluster, load: &Load) -> Result<Cost> {
    let options = run.session.run_options(load.clients);
    // Otherwise only the larger data set would need reads from the disk.
    cluster.fill_page_cache()?;
    // The first load warms the cache and opens the files.
    cluster.load(load, 1, Schedule::Closed(run.sizes.load / 4), &options)?;
    let before = cluster.usage();
    let report = cluster.load(load, 2, Schedule::Closed(run.sizes.load), &options)?;
    let after = cluster.usage();
    run.session.check_interrupted()?;
    let has_errors = report.errors.keys().any(|kind| kind != UNFINISHED);
    ensure!(report.operations > 0 && report.misses == 0, "gets found no value: {report:?}");
    let gets = report.operations as f64;
    let cpu_micros = after.cpu_time.saturating_sub(before.cpu_time).as_secs_f64() * 1e6 / gets;
    let read_kib =
        after.read_call_bytes.saturating_sub(before.read_call_bytes) as f64 / 1024.0 / gets;
    let value = format!(
        "{cpu_micros:.0} µs of CPU and {read_kib:.1} KiB read per get, {:.0}/s, {} resident{}",
        report.per_second,
        in_bytes(after.resident_bytes),
        if has_errors { format!(", errors: {:?}", report.errors) } else { String::new() },
    );
    run.record(&format!("{}, {} keys", cluster.system.name(), load.keys), value);
    Ok(Cost { cpu_micros, read_kib })
}
