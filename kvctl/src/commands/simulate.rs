//! `kvctl simulate`: simulates placement under a generated workload, or with the statistics of a
//! live cluster.

mod args;
mod live;
mod print;

use std::path::PathBuf;

use clap::Parser;
use studies::{Study, balance, cache, change, hot_key, html, strategies};
use tokio::sync::oneshot;

use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::whole;
use crate::interrupts::unless_interrupted;
use crate::libraries::Stderr;
use crate::output;
use args::{BalanceArgs, CacheArgs, ChangeArgs, HotKeyArgs, StrategiesArgs};

/// Arguments of `simulate`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Print only this sheet (one table of the results).
    #[arg(long, global = true, value_name = "NAME")]
    sheet: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum Command {
    /// Measure load balance at 1, 2, 4, ... vnodes per node.
    Balance(Box<BalanceArgs>),
    /// Measure the data moved by a join, drain, failure, zone loss or reweight.
    Change(Box<ChangeArgs>),
    /// Compare the ring with other placement strategies.
    Strategies(Box<StrategiesArgs>),
    /// Measure the load caused by one hot key.
    HotKey(Box<HotKeyArgs>),
    /// Measure the hit ratio of a cache fleet when a server joins or leaves.
    Cache(Box<CacheArgs>),
    /// Run all simulations and write an HTML report.
    Report(ReportArgs),
}

#[derive(Clone, Debug, clap::Args)]
struct ReportArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 120, value_parser = whole::<u32>)]
    nodes: u32,
    /// Number of zones.
    #[arg(long, default_value_t = 3, value_parser = whole::<u32>)]
    zones: u32,
    /// Number of partitions, a power of two.
    #[arg(long, default_value_t = 4096, value_parser = whole::<u32>)]
    partitions: u32,
    /// Number of keys to generate.
    #[arg(long, default_value_t = 1_000_000, value_parser = whole::<u64>)]
    keys: u64,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Output file [default: standard output].
    #[arg(long = "output-file")]
    file: Option<PathBuf>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    let (sender, ended) = oneshot::channel();
    let globals = globals.clone();
    // The thread is detached: after an interrupt, it runs until the process exits.
    std::thread::spawn(move || sender.send(simulate(&globals, args)));
    let failed = |_| Failure::new(Exit::CheckFailed, "the simulation failed");
    let simulated = async { ended.await.map_err(failed)? };
    unless_interrupted(simulated, || Failure::interrupted("the simulation produced no result"))
        .await
}

fn simulate(globals: &Globals, Args { sheet, command }: Args) -> Result<(), Failure> {
    if let Command::Report(args) = &command {
        return report(globals, args);
    }
    print::print(globals, &study(globals, command)?, sheet.as_deref())
}

fn study(globals: &Globals, command: Command) -> Result<Study, Failure> {
    Ok(match command {
        Command::Balance(args) => balance::study(&args.options(globals)?, &Stderr)?,
        Command::Change(args) => change::study(&args.options(globals)?, &Stderr)?,
        Command::Strategies(args) => strategies::study(&args.options(), &Stderr)?,
        Command::HotKey(args) => hot_key::study(&args.options(globals)?, &Stderr)?,
        Command::Cache(args) => cache::study(&args.options(), &Stderr)?,
        Command::Report(_) => return Err(Failure::usage("a report cannot include another report")),
    })
}

/// Parser for the `simulate` command lines that make up the report.
#[derive(Parser)]
#[command(no_binary_name = true)]
struct CommandLine {
    #[command(subcommand)]
    command: Command,
}

fn report(globals: &Globals, args: &ReportArgs) -> Result<(), Failure> {
    let ReportArgs { nodes, zones, partitions, keys, seed, .. } = args;
    let draw = format!("--keys {keys} --seed {seed}");
    let fleet = format!("--nodes {nodes} --zones {zones} --partitions {partitions} {draw}");
    let small = format!("--nodes 6 --zones 3 --partitions 64 {draw}");
    let typed = [
        format!("balance {fleet}"),
        format!("strategies --nodes {nodes} --partitions {partitions} --data-size 24TiB {draw}"),
        format!("change {fleet} --join"),
        format!("change {fleet} --fail n1"),
        format!("change {fleet} --lose-zone z1"),
        format!("change {small} --join"),
        format!("hot-key {fleet} --distribution uniform"),
        format!("cache --seed {seed}"),
    ];
    let studies: Result<Vec<Study>, Failure> =
        typed.iter().map(|line| run_line(globals, line)).collect();
    let lead = "Results for one random seed, next to their expected values. An expected value is \
        the mean over all random token assignments, not a bound: a single ring can fall on either \
        side. Hover over a chart to see its values.";
    let document = html::report("ringkv placement simulation", lead, &studies?);
    match &args.file {
        None => output::text(&document),
        Some(path) => std::fs::write(path, document).map_err(|error| {
            Failure::new(Exit::CheckFailed, format!("cannot write {}: {error}", path.display()))
        }),
    }
}

fn run_line(globals: &Globals, line: &str) -> Result<Study, Failure> {
    let typed = CommandLine::try_parse_from(line.split_whitespace());
    let typed = typed.map_err(|error| Failure::usage(crate::input::one_line(&error)))?;
    output::note(&format!("simulate {line}"));
    let mut study = study(globals, typed.command)?;
    study.settings["command"] = format!("kvctl simulate {line}").into();
    Ok(study)
}
