//! The cases `cache`, `cache-zones` and `many-readers`: Redis commands on many zipfian keys.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use loadgen::{Distribution, Plan};

use super::clients::{Clients, Log, TimeRange, WARM_UP, record_failures, window};
use super::{Delay, Setup};
use crate::cases::bulk::Action;
use crate::cases::{Run, median};
use crate::redis::Connection;
use crate::session::Load;

const KEYS: u64 = 5000;
const VALUE_BYTES: usize = 100;

const MULTI_KEY_CLIENTS: Clients = Clients::Unpaced(20);
const MANY_READERS: Clients = Clients::Unpaced(200);
const GET_CLIENTS: Clients = Clients::Paced(3);
const SET_CLIENTS: Clients = Clients::Paced(4);

const GETS: Mix = Mix { name: "GET", commands: &[("GET", 100)], draws: 1, seed: 1 };
const SETS: Mix = Mix { name: "SET", commands: &[("SET", 100)], draws: 1, seed: 2 };
const READS: Mix = Mix { name: "MGET", commands: &[("MGET", 100)], draws: 100, seed: 3 };
const MIXED: Mix =
    Mix { name: "mixed", commands: &[("MGET", 80), ("MSET", 15), ("DEL", 5)], ..READS };
const MIXED_TEN: Mix = Mix { name: "mixed, ten keys", draws: 10, ..MIXED };

/// Targets.
const SPLIT_PERCENT_MIN: f64 = 25.0;
const P99_RATIO_MAX: f64 = 5.0;
const RECOVERY_MAX: Duration = Duration::from_secs(10);
/// The earlier rate, less the usual variation on a shared machine.
const RECOVERED_PERCENT_MIN: f64 = 80.0;
/// The recovered rate is measured for this long, up to `RECOVERY_MAX`.
const RECOVERY_WINDOW: Duration = Duration::from_secs(3);

/// The commands of a load.
#[derive(Clone, Copy)]
struct Mix {
    name: &'static str,
    /// Each command with its share in percent.
    commands: &'static [(&'static str, usize)],
    /// Keys that are drawn for a command. Duplicates are dropped.
    draws: u64,
    seed: u64,
}

struct Round {
    window: TimeRange,
    multi_key: Log,
    /// `GET`s and `SET`s.
    plain: [Log; 2],
}

/// Runs the case `cache` or `cache-zones`.
pub fn against_split(run: &mut Run, delay: Delay) -> Result<()> {
    let split = Setup::start(run, 0, delay, &["--redis-cross-tag", "split"])?;
    let default = Setup::start(run, 1, delay, &[])?;
    for mix in [READS, MIXED, MIXED_TEN] {
        let rounds = (0..run.session.results.effort.rounds_alone)
            .map(|_| Ok([measure(run, &split, mix)?, measure(run, &default, mix)?]));
        let rounds = rounds.collect::<Result<Vec<_>>>()?;
        record(run, mix.name, &rounds);
    }
    Ok(())
}

/// Runs the case `many-readers`.
pub fn many_readers(run: &mut Run) -> Result<()> {
    for delay in [Delay::None, Delay::Zones] {
        let (setup, name) = (Setup::start(run, 0, delay, &[])?, delay.name());
        fill(run, &setup)?;
        let (reads, (sets, windows)) = READS.during(&setup, MANY_READERS, || {
            let before = window(run, WARM_UP, run.sizes.contention)?;
            let writing = || window(run, Duration::ZERO, run.sizes.contention);
            let (sets, during) = SETS.during(&setup, SET_CLIENTS, writing)?;
            let after = window(run, RECOVERY_MAX - RECOVERY_WINDOW, RECOVERY_WINDOW)?;
            Ok((sets, [before, during, after]))
        })?;
        let [before, during, after] = windows.map(|window| reads.rate(&window));
        let rates = format!("{before:.0} before, {during:.0} during, {after:.0} after the SETs");
        run.record(&format!("{name}: MGETs per second"), rates);
        let percent = 100.0 * after / before;
        run.record_with_target(
            &format!("{name}: rate after against before"),
            format!("{percent:.0} %"),
            &format!(">= {RECOVERED_PERCENT_MIN}% within {} s", RECOVERY_MAX.as_secs()),
            before > 0.0 && percent >= RECOVERED_PERCENT_MIN,
        );
        record_failures(run, &name, [&reads, &sets]);
    }
    Ok(())
}

/// Writes all keys, including those that an earlier load has deleted.
fn fill(run: &Run, setup: &Setup) -> Result<()> {
    run.bulk(&setup.cluster, &SETS.plan(), 0..KEYS, Action::Put)
}

fn measure(run: &Run, setup: &Setup, mix: Mix) -> Result<Round> {
    fill(run, setup)?;
    let wait = || window(run, WARM_UP, run.sizes.contention);
    let (multi_key, (gets, (sets, window))) = mix.during(setup, MULTI_KEY_CLIENTS, || {
        GETS.during(setup, GET_CLIENTS, || SETS.during(setup, SET_CLIENTS, wait))
    })?;
    run.session.settle(&setup.cluster)?;
    Ok(Round { window, multi_key, plain: [gets, sets] })
}

/// Records pairs of rounds: with `split`, and with the default.
fn record(run: &mut Run, name: &str, rounds: &[[Round; 2]]) {
    let medians = |figure: &dyn Fn(&Round) -> f64| {
        [0, 1].map(|mode| median(rounds.iter().map(|pair| figure(&pair[mode])), 0, "").0)
    };
    let [split, default] = medians(&|it| it.multi_key.rate(&it.window));
    let percent = 100.0 * default / split;
    run.record_with_target(
        &format!("{name}: rate against split"),
        format!("{percent:.1} % ({default:.1} against {split:.1} per second)"),
        &format!(">= {SPLIT_PERCENT_MIN}%"),
        percent >= SPLIT_PERCENT_MIN,
    );
    for (index, plain) in [GETS, SETS].iter().enumerate() {
        let [split, default] = medians(&|it| it.plain[index].percentile_ms(99, &it.window));
        run.record_with_target(
            &format!("{name}: p99 of {} against split", plain.name),
            format!("{:.1} times ({default:.0} against {split:.0} ms)", default / split),
            &format!("<= {P99_RATIO_MAX} times"),
            default / split <= P99_RATIO_MAX,
        );
    }
    for (index, mode) in ["split", "default"].into_iter().enumerate() {
        let logs = rounds.iter().map(|pair| &pair[index].multi_key);
        record_failures(run, &format!("{name}, {mode}"), logs);
    }
    let plain = rounds.iter().flatten().flat_map(|it| &it.plain);
    record_failures(run, &format!("{name}, GET and SET in both modes"), plain);
}

impl Mix {
    fn plan(self) -> Arc<Plan> {
        let load = Load::small(self.name, 0.0, 1, KEYS);
        Load { value_bytes: VALUE_BYTES, distribution: Distribution::Zipf, ..load }.plan(self.seed)
    }

    /// Sends the commands to all nodes until `work` returns.
    fn during<T>(
        self,
        setup: &Setup,
        clients: Clients,
        work: impl FnOnce() -> Result<T>,
    ) -> Result<(Log, T)> {
        let plan = &self.plan();
        let client = |number: usize| {
            let port = setup.redis_ports[number % setup.redis_ports.len()];
            let mut connection = Connection::new(port);
            move |index| connection.call(&self.command(plan, index))
        };
        clients.during(client, work)
    }

    fn command(self, plan: &Plan, index: u64) -> Vec<Vec<u8>> {
        // The plan's values are random, and independent of its keys.
        let value = plan.value(index);
        let draw = usize::from(u16::from_le_bytes([value[0], value[1]])) % 100;
        let mut names = self.commands.iter().flat_map(|it| std::iter::repeat_n(it.0, it.1));
        let name = names.nth(draw).expect("the shares add up to 100");
        let draws = index * self.draws..(index + 1) * self.draws;
        let numbers: BTreeSet<u64> = draws.map(|draw| plan.operation(draw).key).collect();
        let (mut arguments, mut key) = (vec![name.as_bytes().to_vec()], Vec::new());
        for number in numbers {
            plan.write_key(number, &mut key);
            arguments.push(key.clone());
            arguments.extend(name.ends_with("SET").then(|| value.to_vec()));
        }
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_follow_their_shares() {
        let plan = MIXED_TEN.plan();
        let commands: Vec<_> = (0..2000).map(|index| MIXED_TEN.command(&plan, index)).collect();
        for (name, percent) in MIXED_TEN.commands {
            let count = commands.iter().filter(|it| it[0] == name.as_bytes()).count();
            assert!(count.abs_diff(20 * percent) < 50, "{count} x {name}");
        }
    }
}
