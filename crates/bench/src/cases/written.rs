//! The case `written`: the write amplification of new, incompressible 16 KiB values.

use anyhow::{Result, ensure};
use loadgen::Schedule;
use studies::in_bytes;

use super::{FIXED_MEMORY, Run};
use crate::cluster::{Cluster, System};
use crate::machine::Usage;
use crate::session::Load;

const KVROCKS: [&str; 2] = ["--rocksdb.enable_blob_files", "yes"];
const VALUE_BYTES: usize = 16 << 10;
const CLIENTS: usize = 64;
/// Target. The lower bound is 3: a value is written twice to the WAL and once to a data file.
const AMPLIFICATION_MAX: f64 = 3.5;

pub fn run(run: &mut Run) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &FIXED_MEMORY)?;
    let amplification = measure(run, cluster)?;
    let target = format!("<= {AMPLIFICATION_MAX} times");
    run.record_with_target(
        "ringkv, written on the worst node",
        format!("{amplification:.2} times"),
        &target,
        amplification <= AMPLIFICATION_MAX,
    );
    if run.has_system(System::Kvrocks) {
        let cluster = Cluster::kvrocks(&run.session.config, &KVROCKS)?;
        let amplification = measure(run, cluster)?;
        run.record("Kvrocks with blob files, written", format!("{amplification:.2} times"));
    }
    Ok(())
}

/// Returns the highest ratio of a server's `write_bytes` to the size of the values.
fn measure(run: &mut Run, cluster: Cluster) -> Result<f64> {
    let load = Load {
        value_bytes: VALUE_BYTES,
        ..Load::small("put", 0.0, CLIENTS, run.sizes.written_keys)
    };
    let usages = || cluster.servers().iter().map(|pid| Usage::of([*pid])).collect::<Vec<_>>();
    let before = usages();
    let report = run.session.load(&cluster, &load, Schedule::Preload)?;
    run.session.check_interrupted()?;
    ensure!(
        report.operations >= load.keys,
        "only {} values were written: {:?}",
        report.operations,
        report.errors
    );
    run.settle(&cluster)?;
    let (after, bytes) = (usages(), load.keys * VALUE_BYTES as u64);
    let ratios = |counter: fn(&Usage) -> u64| -> Vec<f64> {
        let ratio =
            |(after, before)| counter(after).saturating_sub(counter(before)) as f64 / bytes as f64;
        after.iter().zip(&before).map(ratio).collect()
    };
    let (written, wchar) = (ratios(|it| it.written_bytes), ratios(|it| it.write_call_bytes));
    ensure!(written.iter().all(|it| *it > 0.0), "a server has exited, or --dir is not on a disk");
    let name = format!("{}, {} of values", cluster.system.name(), in_bytes(bytes));
    let value = format!(
        "{:.0} puts/s; write_bytes {written:.2?} times, wchar {wchar:.2?} times",
        report.per_second
    );
    run.record(&name, value);
    Ok(written.into_iter().fold(0.0, f64::max))
}
