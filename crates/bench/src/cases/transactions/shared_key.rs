//! The case `shared-key`: every transaction writes one shared key and one other key, while plain
//! puts write the shared key too.
//!
//! The default home is the highest partition. The shared key is in the middle of the ring, so the
//! other key decides whether the node has to move the home to the shared key.

use std::cmp::Ordering;

use anyhow::{Context, Result};
use loadgen::{Report, Schedule};

use super::keys::{self, Key};
use super::{concurrently, errors_of, puts, record_errors, run_load, start, transactions, warm_up};
use crate::cases::{Run, median};
use crate::session::Load;

const SHARED_PARTITION: u32 = 128;
/// Few enough to leave most of the key's time to the transactions.
const PUTS_PER_SECOND: f64 = 20.0;
/// Target.
const RATE_MIN: f64 = 150.0;

/// The reports of the transactions and of the plain puts.
type Round = (Report, Report);

pub fn run(run: &mut Run) -> Result<()> {
    let cluster = start(run, &run.session.config, "ringkv")?;
    let keys = keys::of_puts(run, &cluster)?;
    let shared = keys.iter().find(|key| key.partition == SHARED_PARTITION);
    let shared = *shared.context("no key is in the shared partition")?;
    let plain = Load { key_sets: Some(keys::numbers(&[vec![shared]])), ..puts(run) };
    let roles = [("lower partition", Ordering::Greater), ("higher partition", Ordering::Less)];
    let loads = roles.map(|(name, side)| {
        let others = keys.iter().filter(|key| key.partition.cmp(&SHARED_PARTITION) == side);
        // The other key comes first, so that all nodes coordinate.
        let sets: Vec<Vec<Key>> = others.map(|other| vec![*other, shared]).collect();
        (name, transactions(run, keys::numbers(&sets)))
    });
    let effort = run.session.results.effort;
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..run.rounds() {
        for ((_, load), rounds) in loads.iter().zip(&mut rounds) {
            warm_up(run, &cluster)?;
            let steady = Schedule::Open(PUTS_PER_SECOND, effort.duration);
            rounds.push(concurrently(
                || run_load(run, &cluster, load, effort.schedule()),
                || run.session.load(&cluster, &plain, steady),
            )?);
        }
    }
    for ((role, _), rounds) in loads.iter().zip(&rounds) {
        record(run, role, rounds);
    }
    Ok(())
}

fn record(run: &mut Run, role: &str, rounds: &[Round]) {
    let name = format!("in the {role}: transactions");
    let (rate, text) = median(rounds.iter().map(|(it, _)| it.per_second), 0, "per second");
    run.record_with_target(&name, text, &format!(">= {RATE_MIN} per second"), rate >= RATE_MIN);
    record_errors(run, &name, rounds.iter().map(|(it, _)| it));

    let plain = || rounds.iter().map(|(_, plain)| plain);
    let count: u64 = plain().map(|it| it.operations).sum();
    let latencies = plain().filter_map(|it| it.puts.as_ref()).map(|it| it.latency_us.max);
    let worst_ms = latencies.fold(f64::NAN, f64::max) / 1e3;
    let errors = errors_of(plain());
    let text = format!("{count} finished, the slowest in {worst_ms:.0} ms; errors: {errors}");
    let name = format!("in the {role}: plain puts");
    run.record_with_target(&name, text, "all finish", count > 0 && errors.0.is_empty());
}
