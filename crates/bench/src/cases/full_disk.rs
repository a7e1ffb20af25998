//! The case `full-disk`: each node fills a small tmpfs, and `kvctl del --prefix` deletes
//! everything.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use studies::in_bytes;

use super::Run;
use super::bulk::{self, Action, DiskFull};
use crate::cluster::Cluster;
use crate::session::Load;
use crate::temp_dir::TempDir;

/// Many deletions of small values, and few deletions that hide large values.
const VALUE_BYTES: [usize; 2] = [1000, 64 << 10];
/// Maximum number of `kvctl del` runs. A failed run is reported, and the next run deletes the
/// remaining keys.
const DELETE_ATTEMPTS: usize = 5;
/// Small puts that must all succeed for writes to count as accepted. They reach the leaders on all
/// nodes.
const PROBE_KEYS: u64 = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Targets, measured from the end of the deletion.
const WRITABLE_MAX: Duration = Duration::from_secs(20);
const RECLAIMED_MAX: Duration = Duration::from_secs(60);
const RECLAIMED_SHARE: f64 = 0.9;
/// How long the nodes are watched. Longer than the targets, to show a near miss.
const WATCH_MAX: Duration = Duration::from_secs(75);

pub fn run(run: &mut Run) -> Result<()> {
    VALUE_BYTES.into_iter().try_for_each(|value_bytes| measure(run, value_bytes))
}

fn measure(run: &mut Run, value_bytes: usize) -> Result<()> {
    let (config, disk_bytes) = (&run.session.config, run.sizes.disk_bytes);
    let mut dir = TempDir::create(config.dir.join("ringkv"))?;
    let disks = (1..=3).map(|node| dir.mount(&format!("n{node}/data"), disk_bytes));
    let disks = disks.collect::<Result<Vec<_>>>()?;
    let reserve = (disk_bytes / 2).to_string();
    let cluster = Cluster::ringkv_in(dir, config, &["--", "--disk-reserve-bytes", &reserve])?;
    let empty = used_bytes(&disks)?;

    let load = Load { value_bytes, ..Load::small("put", 0.0, 1, disk_bytes / value_bytes as u64) };
    match run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put) {
        Err(error) if error.is::<DiskFull>() => {}
        Err(error) => return Err(error),
        Ok(()) => bail!("the disks did not fill up"),
    }
    let full = used_bytes(&disks)?;
    let subject = format!("values of {}", in_bytes(value_bytes as u64));
    delete(run, &cluster, &subject, &format!("{value_bytes}-"))?;

    let (deleted, mut writable, mut reclaimed) = (Instant::now(), None, None);
    let probe = Load { value_bytes: 1, ..load }.plan(0);
    let mut used = full.clone();
    while (writable.is_none() || reclaimed.is_none()) && deleted.elapsed() < WATCH_MAX {
        if writable.is_none() {
            let mut ops = bulk::operations(&probe, 0..PROBE_KEYS, Action::Put);
            let is_accepted = matches!(bulk::send(&cluster.addresses()[0], &mut ops), Ok(None));
            writable = is_accepted.then(|| deleted.elapsed());
        }
        used = used_bytes(&disks)?;
        let is_reclaimed = |node: usize| {
            let filled = full[node].saturating_sub(empty[node]) as f64;
            full[node].saturating_sub(used[node]) as f64 >= RECLAIMED_SHARE * filled
        };
        reclaimed = reclaimed.or((0..disks.len()).all(is_reclaimed).then(|| deleted.elapsed()));
        run.sleep(POLL_INTERVAL)?;
    }
    let mebibytes =
        |used: &[u64]| used.iter().map(|it| (it >> 20).to_string()).collect::<Vec<_>>().join("/");
    let progression = [empty, full, used].map(|used| mebibytes(&used)).join(" -> ");
    run.record(
        &format!("{subject}, MiB used on each node when empty, full and at the end"),
        progression,
    );
    record_time(run, &format!("{subject}, writes are accepted"), writable, WRITABLE_MAX);
    record_time(
        run,
        &format!("{subject}, 90 % of the space is back on each node"),
        reclaimed,
        RECLAIMED_MAX,
    );
    Ok(())
}

fn delete(run: &mut Run, cluster: &Cluster, subject: &str, prefix: &str) -> Result<()> {
    let (started, name) = (Instant::now(), format!("{subject}, kvctl del"));
    for _ in 0..DELETE_ATTEMPTS {
        match cluster.kvctl(&["--output", "json", "del", "--prefix", prefix, "--yes"]) {
            Ok(output) => {
                let keys = &serde_json::from_str::<serde_json::Value>(&output)?["deleted"];
                run.record(
                    &name,
                    format!("{keys} keys in {:.0} s", started.elapsed().as_secs_f64()),
                );
                return Ok(());
            }
            Err(error) => run.record_with_target(&name, format!("{error:#}"), "succeeds", false),
        }
        run.sleep(Duration::from_secs(1))?;
    }
    bail!("kvctl del failed {DELETE_ATTEMPTS} times")
}

fn record_time(run: &mut Run, name: &str, time: Option<Duration>, target: Duration) {
    let value = match time {
        Some(time) => format!("after {:.1} s", time.as_secs_f64()),
        None => format!("not within {} s", WATCH_MAX.as_secs()),
    };
    run.record_with_target(
        name,
        value,
        &format!("<= {} s", target.as_secs()),
        time.is_some_and(|it| it <= target),
    );
}

fn used_bytes(disks: &[PathBuf]) -> Result<Vec<u64>> {
    let used = |disk| rustix::fs::statvfs(disk).map(|it| (it.f_blocks - it.f_bfree) * it.f_frsize);
    Ok(disks.iter().map(used).collect::<Result<_, _>>()?)
}
