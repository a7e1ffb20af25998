//! Renders the results as an HTML page, with explanations for a first-time reader.

mod cases;
mod changes;
mod sweeps;

use std::cmp::Ordering;

use loadgen::Latency;
use serde_json::json;
use studies::chart::{self, Bar, Show};
use studies::html;
use studies::{Cell, Sheet, Study, in_bytes};

use crate::cluster::System;
use crate::results::{Part, Results, Sample, Spread};
use cases::{applications, breadth, cpu, large, resilience, scale, transactions, zipfian};
use changes::changes;
use sweeps::{caches, clients, partitions, value_sizes};

/// The page shows a warning if other processes use more than this fraction of the CPU. The idle
/// clusters that wait for their turn use a few percent.
const OTHERS_SHARE_MAX: f64 = 0.1;

/// Renders the HTML document.
pub fn page(results: &Results) -> String {
    let parts = [small_values(results), ycsb(results), systems_section(results)];
    let sweeps = [value_sizes(results), clients(results), partitions(results), caches(results)];
    let rest = [
        changes(results),
        large(results),
        scale(results),
        cpu(results),
        applications(results),
        breadth(results),
        transactions(results),
        zipfian(results),
        resilience(results),
        Some(method(results)),
    ];
    let studies: Vec<Study> = parts.into_iter().chain(sweeps).chain(rest).flatten().collect();
    let machine = &results.machine;
    let lead = format!(
        "{}{} All servers and the load generator share one machine with {} cores: compare the systems with each other, \
         not with figures from elsewhere. Measured on {}.",
        headline(results),
        noise_warning(results).map_or(String::new(), |warning| format!(" {warning}")),
        machine.cores,
        results.began.get(..10).unwrap_or_default(),
    );
    html::report("ringkv benchmark", &lead, &studies)
}

/// Summarizes the most important ratios in one sentence.
pub fn headline(results: &Results) -> String {
    let ratio = |load| ratio(results, load, System::Ringkv, System::Etcd);
    match (ratio("put"), ratio("get")) {
        (Some(puts), Some(gets)) => format!(
            "ringkv handled {puts:.1} times as many writes and {gets:.1} times as many reads per second as etcd, with \
             the same guarantees (medians of the ratios within each round)."
        ),
        _ => "Throughput and latency of ringkv.".to_owned(),
    }
}

/// Returns a warning if other processes used enough CPU time to skew the results.
fn noise_warning(results: &Results) -> Option<String> {
    let share = Spread::of(results.samples.iter().map(|it| it.others_share))?.median;
    (share > OTHERS_SHARE_MAX).then(|| {
        format!(
            "Caution: other programs used {:.0} % of the CPU meanwhile. Measure again on a quiet machine before you \
             rely on any figure.",
            share * 100.0
        )
    })
}

/// Returns the samples of a load, in round order.
fn samples<'a>(
    results: &'a Results,
    part: Part,
    system: System,
    load: &'a str,
) -> impl Iterator<Item = &'a Sample> {
    let belongs =
        move |it: &&Sample| (it.part, it.system, it.load.as_str()) == (part, system, load);
    results.samples.iter().filter(belongs)
}

/// Returns the median over all rounds of the throughput ratio of `one` to `other`.
fn ratio(results: &Results, load: &str, one: System, other: System) -> Option<f64> {
    let rates = |system| samples(results, Part::Compare, system, load).map(|it| it.per_second);
    let ratios = rates(one).zip(rates(other)).map(|(one, other)| one / other.max(1e-9));
    Spread::of(ratios).map(|ratio| ratio.median)
}

fn systems_section(results: &Results) -> Option<Study> {
    // The comparison measures each cluster while idle, and records no partition count for it.
    let idle = results.idle.iter().filter(|it| it.partitions.is_none());
    let columns = [
        "",
        "version",
        "copies of each key",
        "on disk before a write is acknowledged",
        "CPU when idle",
        "memory",
    ];
    let mut sheet = Sheet::new("Three processes of each system", &columns);
    for it in idle {
        let (copies, durable) = match it.system {
            System::Ringkv | System::Etcd => (3, "on two of three nodes"),
            System::Redis | System::Kvrocks | System::Valkey => (1, "on its only node"),
        };
        let version = results.systems.iter().find(|(system, _)| *system == it.system);
        sheet.row([
            Cell::text(it.system.name()),
            Cell::text(version.map_or("", |(_, version)| version)),
            Cell::Count(copies),
            Cell::text(durable),
            Cell::Measure(format!("{:.1} % of a core", it.processor_share * 100.0)),
            Cell::Bytes(it.resident_bytes),
        ]);
    }
    if sheet.rows.is_empty() {
        return None;
    }
    let notes = [
        "ringkv and etcd give the same guarantees: Raft replicates every write, and reads are linearizable.",
        "Redis Cluster runs without replicas and with \"appendfsync always\". It is an upper bound for speed, not a \
         peer: when a node fails, its keys are unavailable until it is back.",
        "Clients of all three systems send each request directly to the leader (Redis: the master) of its key. With \
         \"any node\" each client keeps to one node instead, as behind a load balancer.",
    ];
    Some(Study {
        name: "systems",
        title: "What is compared".to_owned(),
        lead: "Throughput means little without the guarantees behind it.".to_owned(),
        sheets: vec![sheet],
        notes: notes.map(str::to_owned).to_vec(),
        ..Study::default()
    })
}

/// Renders a bar chart for a load, with one bar per system.
fn bars(
    results: &Results,
    part: Part,
    load: &str,
    title: &str,
    value: impl Fn(&Sample) -> Option<f64>,
    show: Show,
) -> String {
    let bar = |(system, _): &(System, String)| {
        let spread = Spread::of(samples(results, part, *system, load).filter_map(&value))?;
        Some(Bar {
            label: system.name().to_owned(),
            value: Ok(spread.median),
            expected: None,
            range: Some((spread.low, spread.high)),
            color: color_of(*system),
        })
    };
    let bars: Vec<Bar> = results.systems.iter().filter_map(bar).collect();
    chart::bars(title, &bars, show)
}

/// Returns the system's color index in the style sheet. Unreplicated systems are gray.
fn color_of(system: System) -> usize {
    match system {
        System::Ringkv => 0,
        System::Etcd => 1,
        System::Redis | System::Kvrocks | System::Valkey => 7,
    }
}

fn small_values(results: &Results) -> Option<Study> {
    let sheet = details(results, Part::Compare)?;
    let bars = |load, title, value: fn(&Sample) -> Option<f64>, show| {
        bars(results, Part::Compare, load, title, value, show)
    };
    let rate: fn(&Sample) -> Option<f64> = |it| Some(it.per_second);
    let server: fn(&Sample) -> Option<f64> = |it| Some(it.cost.server_micros);
    let get: fn(&Sample) -> Option<f64> = |it| Some(it.gets.as_ref()?.p50);
    let put: fn(&Sample) -> Option<f64> = |it| Some(it.puts.as_ref()?.p50);
    let charts = vec![
        bars("put", "Writes per second, 128 clients", rate, thousands),
        bars("get", "Reads per second, 128 clients", rate, thousands),
        bars("put", "Server CPU time per write", server, micros),
        bars("get", "Server CPU time per read", server, micros),
        bars("put, any node", "Writes per second, through any node", rate, thousands),
        bars("get, any node", "Reads per second, through any node", rate, thousands),
        bars("put alone", "Write latency, a single client", put, micros),
        bars("get alone", "Read latency, a single client", get, micros),
    ];
    Some(Study {
        name: "compare",
        title: "Small values".to_owned(),
        lead: "256-byte values and uniformly random keys. 128 clients in a closed loop, each of which sends its next \
               request when the last one is answered, show the peak throughput; a single client shows latency without \
               queueing. Bars are medians of all rounds, thin lines their range. Redis Cluster is grey since it keeps \
               one copy of each key instead of three: read it as an upper bound, not as a peer."
            .to_owned(),
        charts,
        sheets: vec![sheet],
        settings: json!({ "clients": [128, 1], "value_bytes": 256, "keys": results.effort.keys }),
        ..Study::default()
    })
}

fn ycsb(results: &Results) -> Option<Study> {
    let sheet = details(results, Part::Ycsb)?;
    let names = [
        ("A", "half reads, half writes"),
        ("B", "95 % reads"),
        ("C", "only reads"),
        ("D", "reads of new keys"),
        ("E", "short scans"),
        ("F", "read, modify, write"),
    ];
    let charts = names.map(|(load, name)| {
        let title = format!("{load}: {name}, requests per second");
        bars(results, Part::Ycsb, load, &title, |it| Some(it.per_second), thousands)
    });
    Some(Study {
        name: "ycsb",
        title: "YCSB workloads A to F".to_owned(),
        lead: "Mixes of the Yahoo! Cloud Serving Benchmark: 128 clients, 1,000-byte values, and a Zipf distribution \
               (0.99), so a few keys get most of the requests."
            .to_owned(),
        charts: charts.to_vec(),
        sheets: vec![sheet],
        settings: json!({ "clients": 128, "value_bytes": 1000, "keys": results.effort.keys }),
        ..Study::default()
    })
}

/// Returns a table with a row per load and system, or `None` if the part was not measured.
fn details(results: &Results, part: Part) -> Option<Sheet> {
    let columns = [
        "load",
        "system",
        "per second",
        "range",
        "latency",
        "p99",
        "server CPU",
        "client CPU",
        "disk writes",
        "syncs per 1,000",
        "failures",
    ];
    let mut sheet = Sheet::new("All figures; the columns are explained at the end", &columns);
    let mut loads: Vec<&str> = Vec::new();
    for sample in results.samples.iter().filter(|it| it.part == part) {
        if !loads.contains(&sample.load.as_str()) {
            loads.push(&sample.load);
        }
    }
    for load in loads {
        for (system, _) in &results.systems {
            let median = |value: &dyn Fn(&Sample) -> Option<f64>| {
                Spread::of(samples(results, part, *system, load).filter_map(value))
            };
            let Some(rate) = median(&|it| Some(it.per_second)) else { continue };
            let number = |spread: Option<Spread>, show: Show| {
                spread.map_or(Cell::Missing, |spread| Cell::Measure(show(spread.median)))
            };
            // For a mixed load, report the slower of reads and writes.
            let latency = |it: &Sample, of: fn(&Latency) -> f64| {
                let kinds = [&it.gets, &it.puts].into_iter().flatten();
                kinds.map(of).max_by(|one, other| one.partial_cmp(other).unwrap_or(Ordering::Equal))
            };
            let syncs = match (system, load) {
                (System::Redis, "put") => results.redis_syncs,
                _ => median(&|it| it.cost.syncs).map(|spread| spread.median),
            };
            let failures = samples(results, part, *system, load).map(|it| it.failures).sum();
            sheet.row([
                Cell::text(load),
                Cell::text(system.name()),
                Cell::Measure(thousands(rate.median)),
                Cell::Measure(format!("{} - {}", thousands(rate.low), thousands(rate.high))),
                number(median(&|it| latency(it, |latency| latency.p50)), micros),
                number(median(&|it| latency(it, |latency| latency.p99)), micros),
                number(median(&|it| Some(it.cost.server_micros)), micros),
                number(median(&|it| Some(it.cost.client_micros)), micros),
                number(median(&|it| Some(it.cost.written_bytes)), |bytes| in_bytes(bytes as u64)),
                syncs.map_or(Cell::Missing, |syncs| Cell::Number(syncs * 1000.0, 1)),
                Cell::Count(failures),
            ]);
        }
    }
    (!sheet.rows.is_empty()).then_some(sheet)
}

/// Notes that explain the columns and how they were measured.
const COLUMN_NOTES: [&str; 5] = [
    "\"latency\" is the median: half of the requests take longer. \"p99\" is exceeded by one request in a hundred. \
     In a mix, both are those of the slower kind.",
    "\"server CPU\" is the CPU time that all servers together spend on a request, and \"client CPU\" that of the load \
     generator.",
    "\"disk writes\" are the bytes that all servers write to disk for a request, including copies and compaction.",
    "\"syncs\" are waits until the disk has made data durable. Many writes share one, but none is acknowledged before \
     its sync. ringkv and etcd report their syncs; those of Redis were counted with strace in a separate run.",
    "One load generator drives all systems: ringkv over HTTP/1.1, etcd over gRPC, Redis over its own protocol.",
];

fn method(results: &Results) -> Study {
    let machine = &results.machine;
    let mut sheet = Sheet::new("Machine", &["", "value"]);
    let or_unknown = |text: &Option<String>| text.clone().unwrap_or_else(|| "unknown".to_owned());
    let mut rows = vec![
        ("CPU", format!("{} cores, {}", machine.cores, or_unknown(&machine.processor))),
        ("memory", in_bytes(machine.memory_bytes)),
        ("disk", machine.disk.clone()),
        ("system", format!("{}, Linux {}", or_unknown(&machine.distribution), machine.kernel)),
    ];
    let names = ["sync of 4 KiB, before", "sync of 4 KiB, after"];
    for (name, time) in names.into_iter().zip(&results.sync_times) {
        rows.push((name, format!("median {:.2} ms, p99 {:.2} ms", time.p50, time.p99)));
    }
    for (name, value) in rows {
        sheet.row([Cell::text(name), Cell::text(value)]);
    }
    let effort = &results.effort;
    let left_out = results.left_out.iter().map(|reason| format!("Left out: {reason}."));
    Study {
        name: "method",
        title: "How this was measured".to_owned(),
        lead: format!(
            "Each load lasts {} s and is repeated {} times, or {} times for ringkv alone. Within a round the systems \
             take turns, so that a machine whose speed drifts favours none of them.",
            effort.duration.as_secs_f64(),
            effort.rounds,
            effort.rounds_alone,
        ),
        notes: COLUMN_NOTES.map(str::to_owned).into_iter().chain(left_out).collect(),
        sheets: vec![sheet],
        settings: json!(results.effort),
        ..Study::default()
    }
}

/// Formats a number as an integer with thousands separators.
pub fn thousands(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a time in microseconds with a suitable unit.
fn micros(micros: f64) -> String {
    match micros {
        ..1e3 => format!("{micros:.0} µs"),
        1e3..1e4 => format!("{:.1} ms", micros / 1e3),
        1e4..1e6 => format!("{:.0} ms", micros / 1e3),
        _ => format!("{:.1} s", micros / 1e6),
    }
}

/// Returns a short summary of the results for the terminal.
pub fn summary(results: &Results) -> String {
    let mut text = format!("{}\n", headline(results));
    if let Some(warning) = noise_warning(results) {
        text.push_str(&format!("{warning}\n"));
    }
    for (load, name) in [("put", "writes, 128 clients"), ("get", "reads, 128 clients")] {
        let rate = |(system, _): &(System, String)| {
            let rates = samples(results, Part::Compare, *system, load).map(|it| it.per_second);
            Some(format!("{} {}/s", system.name(), thousands(Spread::of(rates)?.median)))
        };
        let rates: Vec<String> = results.systems.iter().filter_map(rate).collect();
        if !rates.is_empty() {
            text.push_str(&format!("{name}: {}\n", rates.join(", ")));
        }
    }
    for change in &results.changes {
        let [before, during, _] = change.puts.each_ref().map(|it| micros(it.p99));
        text.push_str(&format!(
            "{}: p99 of writes {before} before, {during} meanwhile\n",
            change.name
        ));
    }
    text + &cases::summary(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_readably() {
        let written = [0.4, 999.0, 1000.0, 1_234_567.0].map(thousands);
        assert_eq!(written, ["0", "999", "1,000", "1,234,567"]);
        let written = [12.3, 1500.0, 25_000.0, 2_500_000.0].map(micros);
        assert_eq!(written, ["12 µs", "1.5 ms", "25 ms", "2.5 s"]);
    }
}
