//! Measures the hit ratio of a fleet of LRU caches when a server joins or leaves.

use std::thread;

use placement::simulate::cache::{CacheFleet, Hits};
use placement::simulate::strategy::{Placer, Strategy};
use placement::simulate::{FleetSpec, RingRules};
use placement::{NodeSpec, PartitionBits, ReplicationFactor, TokenPolicy};
use serde_json::json;

use super::chart::{self, Axis, Series};
use super::scenario::Policy;
use super::study::{Cell, Sheet, Study, label};
use super::workload::{Keys, Sizes, Synthetic};
use crate::{Counter, Error, Observer, Total, invalid};

#[derive(Clone, Debug)]
pub struct Options {
    /// Number of cache servers; at least 2.
    pub servers: u32,
    /// Capacity of each server, in keys.
    pub capacity: u32,
    /// Number of keys.
    pub keys: u64,
    /// Number of requests; the server joins or leaves halfway through.
    pub requests: u64,
    /// Exponent of the Zipf distribution.
    pub zipf_exponent: f64,
    /// Number of time windows to report the hit ratio for; at least 2.
    pub windows: u32,
    /// Random seed.
    pub seed: u64,
    /// Number of partitions, a power of two.
    pub partitions: u32,
    /// How the ring assigns tokens.
    pub policy: Policy,
}

/// The result of one scheme under one membership change.
struct Run {
    scheme: &'static str,
    event: &'static str,
    windows: Vec<Hits>,
}

/// Simulates a leave and a join with both modulo hashing and the ring, using the same requests.
pub fn study(options: &Options, observer: &dyn Observer) -> Result<Study, Error> {
    let sizes = Sizes::Constant(1);
    let keys = Keys::Zipf(options.zipf_exponent);
    let requests = Synthetic::new(options.seed, options.keys, keys, sizes)?;
    let rules = RingRules {
        partition_bits: PartitionBits::from_count(options.partitions).map_err(invalid)?,
        replication_factor: ReplicationFactor::new(1).map_err(invalid)?,
        policy: TokenPolicy::Balanced,
        vnodes_per_node: options.policy.vnodes,
    };
    let ring = match options.policy.tokens {
        TokenPolicy::Balanced => Strategy::RingBalanced,
        TokenPolicy::Random => Strategy::RingRandom,
    };
    let spec = FleetSpec::equal(options.servers, 1, options.seed);
    let servers = spec.topology().map_err(invalid)?.nodes().to_vec();
    let new_node = spec.node(options.servers, 0, 1).map_err(invalid)?;
    let mut plans = Vec::new();
    for event in ["goes", "comes"] {
        for strategy in [Strategy::Modulo, ring] {
            let placer = Placer::new(strategy, &servers, &rules).map_err(invalid)?;
            let after = change(event, &placer, &servers, &new_node, &rules)?;
            plans.push((strategy.name(), event, placer, after));
        }
    }
    let progress =
        observer.start(Total::Items(options.requests * plans.len() as u64), "requests simulated");
    // Use one thread per run, because a cache must see its requests in order.
    let runs: Vec<Run> = thread::scope(|scope| {
        let running: Vec<_> = plans
            .iter()
            .map(|(scheme, event, before, after)| {
                let (requests, progress) = (&requests, &progress);
                let run = move || run(options, requests, progress, [before, after]);
                (scheme, event, scope.spawn(run))
            })
            .collect();
        let finished = running.into_iter().map(|(scheme, event, thread)| {
            let windows = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            Run { scheme, event, windows }
        });
        finished.collect()
    });
    Ok(study_of(options, &runs))
}

fn change(
    event: &str,
    placer: &Placer,
    servers: &[NodeSpec],
    new_node: &NodeSpec,
    rules: &RingRules,
) -> Result<Placer, Error> {
    let mut nodes = servers.to_vec();
    if event == "comes" {
        nodes.push(new_node.clone());
        return placer.grown(&nodes, rules).map_err(invalid);
    }
    let index = nodes.len() / 2;
    nodes.remove(index);
    let index = u32::try_from(index).unwrap_or(u32::MAX);
    placer.shrunk(&nodes, index, rules).map_err(invalid)
}

fn run(
    options: &Options,
    requests: &Synthetic,
    progress: &Counter,
    [before, after]: [&Placer; 2],
) -> Vec<Hits> {
    let mut fleet = CacheFleet::new(before, options.capacity as usize);
    let mut requests = requests.requests();
    let per_window = (options.requests / u64::from(options.windows)).max(1);
    let mut windows = Vec::with_capacity(options.windows as usize);
    for window in 0..options.windows {
        if window == options.windows / 2 {
            fleet.set_placer(after);
        }
        windows.push(fleet.access_all(requests.by_ref().take(per_window as usize)));
        progress(per_window);
    }
    windows
}

fn study_of(options: &Options, runs: &[Run]) -> Study {
    let half = options.windows as usize / 2;
    let mut columns = vec!["window".to_owned()];
    columns.extend(runs.iter().map(|run| format!("{}, one {}", run.scheme, run.event)));
    let names: Vec<&str> = columns.iter().map(String::as_str).collect();
    let mut windows = Sheet::new("windows", &names);
    for window in 0..options.windows as usize {
        let ratios = runs.iter().map(|run| Cell::Percent(run.windows[window].ratio(), 2));
        windows.row([Cell::Count(window as u64)].into_iter().chain(ratios));
    }
    Study {
        name: "cache",
        title: format!("Hit ratio of {} LRU caches when a server joins or leaves", options.servers),
        lead: LEAD.to_owned(),
        settings: json!({
            "servers": options.servers, "capacity": options.capacity, "keys": options.keys,
            "requests": options.requests, "zipf_exponent": options.zipf_exponent, "seed": options.seed,
            "partitions": options.partitions,
        }),
        sheets: vec![summary(runs, half), windows],
        charts: charts(runs),
        notes: runs.iter().map(|run| note(run, half)).collect(),
    }
}

impl Run {
    /// Returns the hit ratio of a window.
    fn ratio(&self, window: usize) -> f64 {
        self.windows[window].ratio()
    }

    /// Returns the factor by which the backend's load grows in the first window after the change.
    fn backend_load_factor(&self, half: usize) -> f64 {
        (1.0 - self.ratio(half)) / (1.0 - self.ratio(half - 1)).max(1e-9)
    }

    /// Returns the misses after the change in excess of the last window's miss ratio.
    fn extra_misses(&self, half: usize) -> f64 {
        let last = self.ratio(self.windows.len() - 1);
        let extra = |window: &Hits| (last - window.ratio()).max(0.0) * window.requests as f64;
        self.windows[half..].iter().map(extra).sum()
    }
}

fn summary(runs: &[Run], half: usize) -> Sheet {
    let columns = [
        "scheme",
        "server",
        "hits before",
        "right after",
        "at the end",
        "extra misses",
        "misses then/before",
    ];
    let mut sheet = Sheet::new("summary", &columns);
    for run in runs {
        sheet.row([
            Cell::text(run.scheme),
            Cell::text(run.event),
            Cell::Percent(run.ratio(half - 1), 2),
            Cell::Percent(run.ratio(half), 2),
            Cell::Percent(run.ratio(run.windows.len() - 1), 2),
            Cell::Count(run.extra_misses(half) as u64),
            Cell::Number(run.backend_load_factor(half), 2),
        ]);
    }
    sheet
}

fn note(run: &Run, half: usize) -> String {
    format!(
        "{}: when a server {}, the hit ratio falls from {:.1} % to {:.1} % in the next window, \
         and the backend receives {:.2} times its previous load",
        run.scheme,
        label(run.event),
        run.ratio(half - 1) * 100.0,
        run.ratio(half) * 100.0,
        run.backend_load_factor(half),
    )
}

const LEAD: &str = "This simulation models a fleet of external caches, not ringkv itself. With \
    modulo hashing, nearly every key maps to a different server after the change, so the whole \
    fleet starts cold. With a ring, only the keys of one server move.";

fn charts(runs: &[Run]) -> Vec<String> {
    let chart = |event: &'static str, title: &str| {
        let of_event = runs.iter().filter(|run| run.event == event);
        let series: Vec<Series> = of_event
            .map(|run| Series {
                name: run.scheme.to_owned(),
                points: (0..).map(f64::from).zip(run.windows.iter().map(|w| w.ratio())).collect(),
                is_dashed: false,
            })
            .collect();
        chart::lines(title, "time, in windows", &series, [Axis::Linear; 2], |y| {
            format!("{:.0} %", y * 100.0)
        })
    };
    vec![
        chart("goes", "Hit ratio when a server leaves"),
        chart("comes", "Hit ratio when a server joins"),
    ]
}
