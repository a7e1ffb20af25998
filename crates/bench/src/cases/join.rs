//! The case `join`: how fast a fourth node joins an idle cluster, and how much space that takes on
//! the sources.

use std::path::Path;

use anyhow::Result;

use super::bulk::Action;
use super::{Run, median};
use crate::cluster::{Cluster, ClusterConfig};
use crate::session::Load;
use crate::temp_dir::TempDir;

const LARGE_BYTES: usize = 16 << 10;
const SMALL_BYTES: usize = 256;
/// Small values are slow to load, so their data set is smaller by this factor.
const SMALL_DIVISOR: u64 = 16;
/// Targets: the minimum rate, which is capped at a share of the disk's write speed, and the maximum
/// temporary space.
const MEBIBYTES_PER_SECOND_MIN: f64 = 200.0;
const DISK_SHARE_MIN: f64 = 0.4;
const TEMPORARY_PERCENT_MAX: f64 = 10.0;

pub fn run(run: &mut Run, baseline: Option<&Path>) -> Result<()> {
    let disk = run.session.results.disk_bytes_per_second / f64::from(1 << 20);
    run.record("the disk writes", format!("{disk:.0} MiB/s"));
    let (rates, temporary) = measure(run, baseline, LARGE_BYTES, run.sizes.joined_bytes)?;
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
    let (rates, _) = measure(run, baseline, SMALL_BYTES, run.sizes.joined_bytes / SMALL_DIVISOR)?;
    run.record("256 B values, up to the cutover", median(rates, 0, "MiB/s").1);
    Ok(())
}

/// Joins and drains a node in each round. Returns the rates of the joins, and their temporary space
/// in percent.
fn measure(
    run: &mut Run,
    baseline: Option<&Path>,
    value_bytes: usize,
    moved_bytes: u64,
) -> Result<(Vec<f64>, Vec<f64>)> {
    let load =
        Load { value_bytes, ..Load::small("put", 0.0, 1, 2 * moved_bytes / value_bytes as u64) };
    let start = |config: ClusterConfig, name| {
        let dir = TempDir::create(config.dir.join(name))?;
        let cluster = Cluster::ringkv_in(dir, &config, &["--partitions", "16"])?;
        run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
        cluster.kvctl(&["dev", "add", "--zone", "z1"])?;
        anyhow::Ok(cluster)
    };
    let config = run.session.config.clone();
    let earlier = baseline.map(|it| ClusterConfig {
        binaries: it.to_owned(),
        port: config.port + 100,
        ..config.clone()
    });
    let (earlier, cluster) =
        (earlier.map(|it| start(it, "baseline")).transpose()?, start(config, "now")?);
    let (mut samples, mut ratios) = (Vec::new(), Vec::new());
    for round in 0..run.rounds() {
        let (rate, temporary) = join(run, &cluster, round > 0)?;
        samples.push((rate, temporary));
        if let Some(earlier) = &earlier {
            run.settle(&cluster)?;
            ratios.push(rate / join(run, earlier, round > 0)?.0);
            run.settle(earlier)?;
        }
    }
    if earlier.is_some() {
        let (ratio, text) = median(ratios, 2, "times");
        run.record_with_target(
            &format!("{value_bytes} B values, rate against the baseline"),
            text,
            ">= 1",
            ratio >= 1.0,
        );
    }
    Ok(samples.into_iter().unzip())
}

fn join(run: &Run, cluster: &Cluster, has_joined: bool) -> Result<(f64, f64)> {
    let source_bytes =
        || ["n1", "n2", "n3"].map(|node| cluster.disk_bytes_of(node)).iter().sum::<u64>();
    if has_joined {
        cluster.end_grace()?;
        cluster.kvctl(&["drain", "n4"])?;
        cluster.apply_plan(|| run.session.check_interrupted())?;
        cluster.end_grace()?;
    }
    cluster.stage_join("n4")?;
    run.settle(cluster)?;
    run.last_change(|| Ok(source_bytes()), 1 << 20, run.sizes.quiet)?;
    let before = source_bytes();
    let mut peak = before;
    let moved = cluster.apply_plan(|| {
        peak = peak.max(source_bytes());
        run.session.check_interrupted()
    })?;
    eprintln!("  ... {moved:?}");
    Ok((moved.mebibytes_per_second(), (peak - before) as f64 * 100.0 / moved.bytes as f64))
}
