//! The case `join`: how fast a fourth node joins an idle cluster, and how much space that takes on
//! the sources.

use anyhow::Result;

use super::bulk::Action;
use super::{Run, median};
use crate::cluster::Cluster;
use crate::session::Load;

const LARGE_BYTES: usize = 16 << 10;
const SMALL_BYTES: usize = 256;
/// Small values are slow to load, so their data set is smaller by this factor.
const SMALL_DIVISOR: u64 = 16;
/// Targets: the minimum rate, which is capped at a share of the disk's write speed, and the maximum
/// temporary space.
const MEBIBYTES_PER_SECOND_MIN: f64 = 200.0;
const DISK_SHARE_MIN: f64 = 0.4;
const TEMPORARY_PERCENT_MAX: f64 = 10.0;

pub fn run(run: &mut Run) -> Result<()> {
    let disk = run.session.results.disk_bytes_per_second / f64::from(1 << 20);
    run.record("the disk writes", format!("{disk:.0} MiB/s"));
    let (rates, temporary) = measure(run, LARGE_BYTES, run.sizes.joined_bytes)?;
    let rate_min = MEBIBYTES_PER_SECOND_MIN.min(disk * DISK_SHARE_MIN);
    let (rate, text) = median(rates, 0, "MiB/s");
    run.record_with_target(
        "16 KiB values, up to the cutover",
        text,
        &format!(">= {rate_min:.0} MiB/s"),
        rate >= rate_min,
    );
    let (percent, text) = median(temporary, 1, "% of what moves");
    let target = format!("<= {TEMPORARY_PERCENT_MAX}%");
    run.record_with_target(
        "temporary space on the sources",
        text,
        &target,
        percent <= TEMPORARY_PERCENT_MAX,
    );
    let (rates, _) = measure(run, SMALL_BYTES, run.sizes.joined_bytes / SMALL_DIVISOR)?;
    run.record("256 B values, up to the cutover", median(rates, 0, "MiB/s").1);
    Ok(())
}

/// Joins and drains a node in each round. Returns the rates of the joins, and their temporary space
/// in percent.
fn measure(run: &Run, value_bytes: usize, moved_bytes: u64) -> Result<(Vec<f64>, Vec<f64>)> {
    let cluster = Cluster::ringkv(&run.session.config, &["--partitions", "16"])?;
    let load =
        Load { value_bytes, ..Load::small("put", 0.0, 1, 2 * moved_bytes / value_bytes as u64) };
    run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
    cluster.kvctl(&["dev", "add", "--zone", "z1"])?;
    let source_bytes =
        || ["n1", "n2", "n3"].map(|node| cluster.disk_bytes_of(node)).iter().sum::<u64>();
    let (mut rates, mut temporary) = (Vec::new(), Vec::new());
    for round in 0..run.rounds() {
        if round > 0 {
            cluster.end_grace()?;
            cluster.kvctl(&["drain", "n4"])?;
            cluster.apply_plan(|| run.session.check_interrupted())?;
            cluster.end_grace()?;
        }
        cluster.stage_join("n4")?;
        run.settle(&cluster)?;
        run.last_change(|| Ok(source_bytes()), 1 << 20, run.sizes.quiet)?;
        let before = source_bytes();
        let mut peak = before;
        let moved = cluster.apply_plan(|| {
            peak = peak.max(source_bytes());
            run.session.check_interrupted()
        })?;
        eprintln!("  ... {moved:?}");
        rates.push(moved.mebibytes_per_second());
        temporary.push((peak - before) as f64 * 100.0 / moved.bytes as f64);
    }
    Ok((rates, temporary))
}
