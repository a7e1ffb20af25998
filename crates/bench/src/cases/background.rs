//! The case `background`: the latency of an open-loop load during a join, a drain, a scrub and a
//! backup.
//!
//! Each round begins with a control period without background work, and is compared with that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use loadgen::{Kind, RunOptions, Schedule};

use super::bulk::Action;
use super::{Run, median};
use crate::cluster::{Cluster, TransferStats};
use crate::session::Load;
use crate::temp_dir::TempDir;

const CLIENTS: usize = 128;
const SHARE_OF_PEAK: f64 = 0.2;
/// The size of the values that make up most of the data. The measured load uses separate, small
/// values.
const VALUE_BYTES: usize = 16 << 10;
const SLOT: Duration = Duration::from_millis(250);
/// The log also shows the p99 for intervals of this length, to help locate a spike in time.
const DETAIL_INTERVAL: Duration = Duration::from_secs(5);
const ROUND_MAX: Duration = Duration::from_secs(3600);
/// Targets: p99 may rise by this factor or by this many milliseconds, whichever is more, and a move
/// must reach this rate.
const SLOWER_FACTOR_MAX: f64 = 1.5;
const SLOWER_MS_MAX: f64 = 5.0;
const MEBIBYTES_PER_SECOND_MIN: f64 = 50.0;
const KINDS: [(Kind, &str); 2] = [(Kind::Get, "gets"), (Kind::Put, "puts")];

/// A phase of a round.
struct Period {
    name: &'static str,
    span: (Duration, Duration),
    moved: Option<TransferStats>,
    /// In milliseconds, in the order of [`KINDS`].
    p99: [f64; 2],
}

pub fn run(run: &mut Run) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &[])?;
    let load = Load::small("mix", 0.5, CLIENTS, run.session.results.effort.keys);
    let keys = run.sizes.background_bytes / VALUE_BYTES as u64;
    let data = Load { value_bytes: VALUE_BYTES, keys, ..load.clone() };
    for load in [&data, &load] {
        run.bulk(&cluster, &load.plan(0), 0..load.keys, Action::Put)?;
    }
    cluster.kvctl(&["dev", "add", "--zone", "z1"])?;
    run.settle(&cluster)?;
    let peak = run.session.load(&cluster, &load, Schedule::Closed(run.sizes.load))?.per_second;
    let rate = (peak * SHARE_OF_PEAK).round();
    run.record("load", format!("{rate} requests/s, half of them puts"));
    let mut rounds = Vec::new();
    for number in 0..run.rounds() {
        if number > 0 {
            cluster.end_grace()?;
        }
        cluster.stage_join("n4")?;
        run.settle(&cluster)?;
        rounds.push(round(run, &cluster, &load, rate)?);
    }
    report(run, &rounds);
    Ok(())
}

/// Runs all periods of a round under a constant load.
fn round(run: &Run, cluster: &Cluster, load: &Load, rate: f64) -> Result<Vec<Period>> {
    let should_stop = Arc::new(AtomicBool::new(false));
    let options = RunOptions {
        slot_width: Some(SLOT),
        should_stop: Arc::clone(&should_stop),
        ..run.session.run_options(CLIENTS)
    };
    let (periods, report) = std::thread::scope(|scope| {
        let load_thread =
            scope.spawn(|| cluster.load(load, 1, Schedule::Open(rate, ROUND_MAX), &options));
        let periods = periods(run, cluster);
        should_stop.store(true, Ordering::Relaxed);
        (periods, load_thread.join().expect("the load generator does not panic"))
    });
    let (mut periods, timeline) =
        (periods?, report?.timeline.context("the load generator kept no timeline")?);
    for Period { name, span: (from, to), moved, p99 } in &mut periods {
        *p99 = KINDS.map(|(kind, _)| timeline.between(kind, *from, *to).p99 / 1000.0);
        let rate =
            moved.map_or(String::new(), |it| format!(", {:.0} MiB/s", it.mebibytes_per_second()));
        eprintln!("  ... {name}: {:.1?}, p99 {p99:.1?} ms{rate}", *to - *from);
        let starts = std::iter::successors(Some(*from), |start| Some(*start + DETAIL_INTERVAL));
        let p99_from =
            |start| timeline.between(Kind::Put, start, (start + DETAIL_INTERVAL).min(*to)).p99;
        let detail = starts.take_while(|start| start < to).map(|start| p99_from(start) / 1000.0);
        eprintln!("      puts, every {DETAIL_INTERVAL:?}: {:.0?}", detail.collect::<Vec<_>>());
    }
    Ok(periods)
}

fn periods(run: &Run, cluster: &Cluster) -> Result<Vec<Period>> {
    let (started, mut periods) = (Instant::now(), Vec::new());
    let mut period = |name, work: &dyn Fn() -> Result<Option<TransferStats>>| {
        let from = started.elapsed();
        let moved = work()?;
        periods.push(Period { name, span: (from, started.elapsed()), moved, p99: [0.0; 2] });
        anyhow::Ok(())
    };
    let wait = |time| run.sleep(time).map(|()| None);
    let apply = || cluster.apply_plan(|| run.session.check_interrupted()).map(Some);
    let backups = TempDir::create(run.session.config.dir.join("backups"))?;
    let backup = backups.path().join("backup");
    // Let the clients connect and idle partitions wake up.
    run.sleep(run.sizes.quiet)?;
    // The control period is as long as the periods after a move, so it includes as many flushes.
    period("control", &|| wait(run.sizes.after_move))?;
    period("scrub", &|| cluster.kvctl(&["scrub"]).map(|_| None))?;
    period("join", &apply)?;
    period("after the join", &|| wait(run.sizes.after_move))?;
    // End the grace period, or the drain would reuse the old replicas instead of transferring data.
    period("after the grace period", &|| {
        cluster.end_grace().and_then(|()| wait(run.sizes.after_move))
    })?;
    cluster.kvctl(&["drain", "n4"])?;
    period("drain", &apply)?;
    period("after the drain", &|| wait(run.sizes.after_move))?;
    period("backup", &|| {
        cluster.kvctl(&["backup", "create", &backup.to_string_lossy()]).map(|_| None)
    })?;
    Ok(periods)
}

fn report(run: &mut Run, rounds: &[Vec<Period>]) {
    for (number, Period { name, moved, .. }) in rounds[0].iter().enumerate() {
        for (kind, (_, requests)) in KINDS.iter().enumerate() {
            let p99 =
                |number: usize| median(rounds.iter().map(|round| round[number].p99[kind]), 1, "ms");
            let ((control, _), (measured, text)) = (p99(0), p99(number));
            let (name, p99_max) = (
                format!("{name}, p99 of {requests}"),
                (control * SLOWER_FACTOR_MAX).max(control + SLOWER_MS_MAX),
            );
            match number {
                0 => run.record(&name, text),
                _ => run.record_with_target(
                    &name,
                    text,
                    &format!("<= {p99_max:.1} ms"),
                    measured <= p99_max,
                ),
            }
        }
        if moved.is_some() {
            let moves = rounds.iter().filter_map(|round| round[number].moved);
            let (rate, text) = median(moves.map(TransferStats::mebibytes_per_second), 0, "MiB/s");
            let target = format!(">= {MEBIBYTES_PER_SECOND_MIN} MiB/s");
            run.record_with_target(
                &format!("{name}, rate"),
                text,
                &target,
                rate >= MEBIBYTES_PER_SECOND_MIN,
            );
        }
    }
}
