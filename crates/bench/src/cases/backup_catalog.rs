//! The case `backup-catalog`: the time and memory of `kvctl` in a target with synthetic manifests for 24 TiB.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use backup_format::layout::{FileSizes, chunk_path, manifest_path, name_and_bytes};
use backup_format::{
    ChunkId, ContentDigest, Layer, Manifest, Naming, PartitionPoint, Range, RangeEntry, Sum,
};

use super::Run;
use super::bulk::Action;
use crate::cluster::Cluster;
use crate::session::Load;
use crate::temp_dir::TempDir;

const RANGE_BYTES: u64 = 3 << 20;
const LISTED_BACKUPS: u64 = 14;
/// Chunk files are hard links, of which ext4 allows 65,000 for each file.
const LINKS_MAX: usize = 60_000;

pub fn run(run: &mut Run) -> Result<()> {
    let directory = TempDir::create(run.session.config.dir.join("catalog"))?;
    let (target, ranges) =
        (directory.path(), (run.sizes.backup_bytes * 24 * 1024 / RANGE_BYTES) as usize);
    (0..=255).try_for_each(|it| fs::create_dir_all(target.join(format!("chunks/{it:02x}"))))?;
    fs::create_dir(target.join("backups"))?;
    let manifest = write_chunks(target, ranges, "kept")?;
    publish(target, &write_chunks(target, ranges / 64, "pruned")?, 0)?;
    let first = publish(target, &manifest, 1)?;
    run.record("ranges in a backup", ranges.to_string());

    let cluster = Cluster::ringkv(&run.session.config, &[])?;
    let load = Load::small("put", 0.0, 1, 20_000);
    run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
    let mut measure = |name: &str, line: &str, mib_max: u64, seconds_max: Option<f64>| {
        let mut command = Command::new(run.session.config.binaries.join("kvctl"));
        let (seconds, mib) = cost(
            command
                .args(line.split(' '))
                .arg(target)
                .env("KVCTL_ENDPOINTS", cluster.addresses().join(",")),
        )?;
        let bar = format!(
            "{}<= {mib_max} MiB",
            seconds_max.map(|it| format!("<= {it} s, ")).unwrap_or_default()
        );
        run.record_with_target(
            name,
            format!("{seconds:.1} s, {mib} MiB"),
            &bar,
            mib <= mib_max && seconds_max.is_none_or(|it| seconds <= it),
        );
        anyhow::Ok(())
    };
    // First, because the worker notices that the synthetic chunks are corrupt.
    measure("prune", "backup prune --keep-last 1 --yes", 1024, None)?;
    // With a range for each key, the worker needs all pages of its part.
    measure("a worker's planning", "backup create --part 1/16 --range-bytes 1", 1024, None)?;
    for day in 2..=LISTED_BACKUPS {
        fs::copy(
            target.join("verdicts").join(&first),
            target.join("verdicts").join(publish(target, &manifest, day)?),
        )?;
    }
    measure(
        &format!("quick listing of {LISTED_BACKUPS} backups"),
        "backup ls --quick",
        100,
        Some(2.0),
    )
}

/// Writes a backup's pages, and a file of one byte for each of its ranges.
fn write_chunks(target: &Path, ranges: usize, salt: &str) -> Result<Manifest> {
    let mut manifest = Manifest::new("synthetic".to_owned(), 0);
    let point = |partition| PartitionPoint {
        partition,
        index: 1 << 32,
        version: 1 << 50,
        clock_ms: 1 << 41,
        node: "node-100".to_owned(),
        may_be_old: false,
        cursor: None,
        discards: 0,
    };
    manifest.partitions = (0..4096).map(point).collect();
    let mut original = target.to_owned();
    for index in 0..ranges {
        let id = ChunkId::of(format!("{salt}{index}").as_bytes(), Naming::PLAIN);
        if index % LINKS_MAX == 0 {
            original = target.join(chunk_path(id));
            fs::write(&original, [0])?;
        } else {
            fs::hard_link(&original, target.join(chunk_path(id)))?;
        }
        let content = ContentDigest {
            records: 11_000,
            bytes: RANGE_BYTES,
            sum: Sum(u128::from(id.fingerprint()).pow(2)),
        };
        let entry = RangeEntry {
            range: Range::part(index, ranges),
            content,
            chunks: vec![Layer { id, bytes: 1 }],
        };
        if let Some(page) = manifest.push(entry, FileSizes::DEFAULT, Naming::PLAIN) {
            fs::write(target.join(chunk_path(page.id)), page.bytes)?;
        }
    }
    Ok(manifest)
}

fn publish(target: &Path, manifest: &Manifest, day: u64) -> Result<String> {
    let mut manifest = manifest.clone();
    manifest.began_ms = day * 86_400_000;
    let (name, bytes) =
        name_and_bytes(&manifest, &kvapi::moment::utc(manifest.began_ms), Naming::PLAIN);
    fs::write(target.join(manifest_path(&name)), bytes)?;
    Ok(name)
}

/// Returns a command's duration in seconds, and its peak resident memory in MiB.
pub fn cost(command: &mut Command) -> Result<(f64, u64)> {
    let (started, mut child, mut peak_kib) =
        (Instant::now(), command.stdout(Stdio::null()).spawn()?, 0);
    while child.try_wait()?.is_none() {
        let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap_or_default();
        let peak = status
            .lines()
            .find_map(|it| it.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok());
        peak_kib = peak.unwrap_or(peak_kib);
        std::thread::sleep(Duration::from_millis(2));
    }
    ensure!(child.wait()?.success(), "{command:?} has failed");
    Ok((started.elapsed().as_secs_f64(), peak_kib >> 10))
}
