//! `kvctl bench`: throughput and latency under a reproducible load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use comfy_table::Cell;
use kvapi::{ClientOptions, Consistency, VALUE_BYTES_MAX_CAP};
use loadgen::{
    Distribution, Plan, PlanOptions, Report, RingkvClient, Route, Routing, RunOptions, Schedule,
    Target,
};
use serde_json::json;

use crate::commands::get::parse_consistency;
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::{parse_amount, parse_duration, positive, within};
use crate::interrupts::Interrupts;
use crate::output::{self, Format, note};
use crate::progress::Progress;
use crate::terminal;

/// The shell's exit code for a process killed by Ctrl-C: 128 + SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// Arguments of `bench`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// How long to measure, plus up to 1s for pending responses; Ctrl-C stops early.
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Operations to start per second, regardless of latency (open loop) [default: each connection
    /// sends one request at a time (closed loop)].
    #[arg(long, value_parser = parse_rate)]
    rate: Option<f64>,
    /// Maximum number of requests in flight.
    #[arg(long, default_value_t = 64, value_parser = positive::<u16>)]
    connections: u16,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000, value_parser = positive::<u64>)]
    keys: u64,
    /// Size of each value in bytes.
    #[arg(long, default_value_t = 256, value_parser = parse_value_bytes)]
    value_size: usize,
    /// Fraction of operations that are reads, from 0 to 1.
    #[arg(long, default_value_t = 0.5, value_parser = parse_share)]
    read_share: f64,
    /// Key distribution: uniform, or zipf (a few keys receive most requests).
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = DistributionArg::Uniform)]
    distribution: DistributionArg,
    /// Send requests directly to the leader (ring), or to the endpoints (any).
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = RouteArg::Ring)]
    route: RouteArg,
    /// How requests are sent: raw (a minimal HTTP client), single (the Rust client, with one
    /// request for each call) or multiplexed (the Rust client's default).
    #[arg(long, value_enum, hide_possible_values = true, default_value_t = ClientArg::Raw)]
    client: ClientArg,
    /// Read consistency: linearizable or stale.
    #[arg(long, default_value = "linearizable", value_parser = parse_consistency)]
    consistency: Consistency,
    /// Write all keys once before measuring.
    #[arg(long)]
    preload: bool,
    /// Random seed for the sequence of operations.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Prefix of the benchmark keys, which remain in the cluster afterwards.
    #[arg(long = "prefix", value_name = "PREFIX", default_value = "bench-")]
    key_prefix: String,
    /// Number of load generator threads [default: one per core, at most 2].
    #[arg(long, value_parser = within(1_u16, 64))]
    threads: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum DistributionArg {
    /// All keys are equally likely.
    Uniform,
    /// A few keys receive most requests.
    Zipf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum RouteArg {
    /// Directly to the leader.
    Ring,
    /// To any endpoint.
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum ClientArg {
    /// The load generator's own client, without retries.
    Raw,
    /// The Rust client, with one request for each call.
    Single,
    /// The Rust client, with concurrent calls sharing a request.
    Multiplexed,
}

pub fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    if args.key_prefix.len() > 1024 {
        return Err(Failure::usage("--prefix is too long: the maximum is 1024 bytes"));
    }

    let is_ended = stop_on_interrupt()?;
    let routing = match args.route {
        RouteArg::Ring => Routing::by_ring(globals.client(), note)?,
        RouteArg::Any => Routing::by_endpoint(&globals.client()),
    };

    let target = Arc::new(target_of(globals, &args, routing.route.clone()));
    let plan = Arc::new(plan_of(&args));
    let client = |number| RingkvClient::new(Arc::clone(&target), Arc::clone(&plan), number);
    let options = run_options(&args, Arc::clone(&is_ended));

    let preloaded = match args.preload {
        false => None,
        true => {
            note(&format!("writing {} keys", args.keys));
            let report = loadgen::run_ringkv(&plan, Schedule::Preload, &options, &client)?;
            check_preload(&report, args.keys, &is_ended)?;
            Some(report)
        }
    };

    let schedule = match args.rate {
        None => Schedule::Closed(args.duration),
        Some(rate) => Schedule::Open(rate, args.duration),
    };
    let progress = Progress::lasting(args.duration, "s measured");
    let report = match args.client {
        ClientArg::Raw => loadgen::run_ringkv(&plan, schedule, &options, &client),
        ClientArg::Single | ClientArg::Multiplexed => {
            let new_client = || library_client(globals, &args, &routing.route);
            loadgen::run_library(&plan, schedule, &options, args.consistency, &new_client)
        }
    };
    progress.end();
    let report = report?;
    drop(routing);

    print(globals, &args, preloaded.as_ref(), &report)?;
    if report.operations == 0 {
        let failure = Failure::new(Exit::Unreachable, "no operation succeeded");
        return Err(failure.with_hint("kvctl status"));
    }
    Ok(())
}

/// Fails unless the preload has written all keys.
fn check_preload(report: &Report, keys: u64, is_ended: &AtomicBool) -> Result<(), Failure> {
    if is_ended.load(Ordering::Relaxed) {
        return Err(Failure::interrupted("the preload is incomplete"));
    }

    if report.operations < keys {
        let missing = keys - report.operations;
        let message = format!("{missing} of {keys} keys could not be written");
        return Err(Failure::new(Exit::Unreachable, message).with_hint("kvctl status"));
    }
    Ok(())
}

/// Returns a flag that the first interrupt sets. A second interrupt exits the process.
fn stop_on_interrupt() -> Result<Arc<AtomicBool>, Failure> {
    let failed = |error| Failure::new(Exit::CheckFailed, format!("cannot start: {error}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;
    let mut interrupts = runtime.block_on(async { Interrupts::listen() })?;
    let is_ended = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_ended);
    std::thread::spawn(move || {
        runtime.block_on(async {
            interrupts.next().await;
            flag.store(true, Ordering::Relaxed);
            interrupts.next().await;
            terminal::close();
            std::process::exit(EXIT_INTERRUPTED);
        });
    });
    Ok(is_ended)
}

fn plan_of(args: &Args) -> Plan {
    Plan::new(PlanOptions {
        seed: args.seed,
        keys: args.keys,
        read_share: args.read_share,
        distribution: match args.distribution {
            DistributionArg::Uniform => Distribution::Uniform,
            DistributionArg::Zipf => Distribution::Zipf,
        },
        value_bytes: args.value_size,
        key_prefix: args.key_prefix.clone(),
    })
}

fn target_of(globals: &Globals, args: &Args, route: Route) -> Target {
    Target {
        route,
        timeout: globals.timeout,
        security: globals.security.clone(),
        read_query: match args.consistency {
            Consistency::Linearizable => "",
            Consistency::Stale => "?consistency=stale",
        },
    }
}

fn library_client(globals: &Globals, args: &Args, route: &Route) -> kvapi::Client {
    let options = ClientOptions {
        routing: match route {
            Route::Ring(_) => kvapi::Routing::Ring,
            Route::Any(_) => kvapi::Routing::Any,
        },
        deadline: globals.timeout,
        connections_idle_max: usize::from(args.connections),
        security: globals.security.clone(),
        ..ClientOptions::default()
    };
    let client = kvapi::Client::new(globals.client().endpoints(), options);
    client.with_multiplexing(args.client == ClientArg::Multiplexed)
}

fn run_options(args: &Args, should_stop: Arc<AtomicBool>) -> RunOptions {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    RunOptions {
        connections: usize::from(args.connections),
        threads: args.threads.map_or(cores.min(2), usize::from),
        slot_width: None,
        should_stop,
    }
}

fn print(
    globals: &Globals,
    args: &Args,
    preloaded: Option<&Report>,
    report: &Report,
) -> Result<(), Failure> {
    if globals.output == Format::Json {
        return output::json(&json!({
            "settings": {
                "duration_seconds": args.duration.as_secs_f64(),
                "rate": args.rate,
                "connections": args.connections,
                "keys": args.keys,
                "value_bytes": args.value_size,
                "read_share": args.read_share,
                "distribution": match args.distribution {
                    DistributionArg::Uniform => "uniform",
                    DistributionArg::Zipf => "zipf",
                },
                "route": match args.route { RouteArg::Ring => "ring", RouteArg::Any => "any" },
                "client": args.client,
                "consistency": args.consistency.as_str(),
                "seed": args.seed,
            },
            "preload": preloaded,
            "result": report,
        }));
    }

    if let Some(preloaded) = preloaded {
        output::text(&format!("preload\n{}\n", describe(preloaded)))?;
    }
    output::text(&describe(report))?;

    let gets = report.gets.as_ref().map_or(0, |gets| gets.count);
    if report.misses * 10 > gets {
        note("note: more than 10% of reads found no key; pass --preload to write all keys first");
    }
    Ok(())
}

/// Formats the results as a table and a summary line.
fn describe(report: &Report) -> String {
    let columns = ["op", "count", "ops/s", "mean", "p50", "p90", "p99", "p99.9", "max"];
    let mut rows = Vec::new();
    for (name, series) in [("get", &report.gets), ("put", &report.puts)] {
        let Some(series) = series else { continue };
        let latency = &series.latency_us;
        let mut row = vec![Cell::new(name), Cell::new(series.count)];
        row.push(Cell::new(format!("{:.0}", series.per_second)));
        let values =
            [latency.mean, latency.p50, latency.p90, latency.p99, latency.p999, latency.max];
        row.extend(values.map(|micros| Cell::new(format!("{micros:.0}"))));
        rows.push(row);
    }

    let mut text = match rows.is_empty() {
        true => String::new(),
        false => {
            format!("{}latency in microseconds\n\n", output::whole_table(&columns, rows))
        }
    };

    text.push_str(&format!(
        "{} operations in {:.2} s ({:.0}/s), {} misses, {} redirects, {} retryable errors\n",
        report.operations,
        report.elapsed_seconds,
        report.per_second,
        report.misses,
        report.redirects,
        report.retryable,
    ));
    for (kind, count) in &report.errors {
        text.push_str(&format!("error {kind}: {count}\n"));
    }
    text
}

fn parse_rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if rate > 0.0 && rate <= 1e7 => Ok(rate),
        _ => Err("expected operations per second, above 0 and at most 10000000".to_owned()),
    }
}

fn parse_share(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err("expected a number from 0 to 1".to_owned()),
    }
}

fn parse_value_bytes(text: &str) -> Result<usize, String> {
    match parse_amount(text).map(|bytes| bytes as usize) {
        Ok(bytes) if bytes <= VALUE_BYTES_MAX_CAP => Ok(bytes),
        _ => Err(format!("expected a size from 0 to {VALUE_BYTES_MAX_CAP} bytes")),
    }
}
