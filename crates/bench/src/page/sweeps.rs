//! The page sections for the parameter sweeps.

use studies::chart::{self, Axis, Plot, Series, Show};
use studies::{Cell, Sheet, Study, in_bytes};

use super::{micros, samples, thousands};
use crate::cluster::System;
use crate::results::{Part, Results, Sample, Spread};

/// Renders the two charts of a sweep: the throughput and the p99 latency of puts and gets.
fn sweep(
    results: &Results,
    part: Part,
    x_name: &str,
    show_x: fn(f64) -> String,
    y_axis: Axis,
) -> Option<Vec<String>> {
    let varied = steps(results, part);
    if varied.is_empty() {
        return None;
    }
    // The swept values form a geometric series, so they are spaced evenly on the x axis.
    let series = |name: &str, load: &str, value: &dyn Fn(&Sample) -> Option<f64>| {
        let point = |(index, varied): (usize, &f64)| {
            let samples = samples(results, part, System::Ringkv, load);
            let values = samples.filter(|it| it.varied == *varied).filter_map(value);
            Some((index as f64, Spread::of(values)?.median))
        };
        let points: Vec<_> = varied.iter().enumerate().filter_map(point).collect();
        Series { name: name.to_owned(), points, is_dashed: false }
    };
    let rate = |it: &Sample| Some(it.per_second);
    let rates = [series("writes", "put", &rate), series("reads", "get", &rate)];
    let p99 = |it: &Sample| Some(it.puts.as_ref().or(it.gets.as_ref())?.p99);
    let latencies = [series("writes", "put", &p99), series("reads", "get", &p99)];
    let name_of = |index: f64| match varied.get(index as usize) {
        Some(varied) if index.fract() == 0.0 => show_x(*varied),
        Some(_) | None => String::new(),
    };
    let plot = |title, series: &[Series], y_axis, show| {
        let series: Vec<_> = series.iter().filter(|it| !it.points.is_empty()).cloned().collect();
        let (series, axes) = (&series[..], [Axis::Linear, y_axis]);
        chart::plot(&Plot { title, x_name, series, axes, show_x: &name_of, show, span: None })
    };
    Some(vec![
        plot("Requests per second", &rates, y_axis, thousands),
        plot("p99 latency", &latencies, Axis::Log10, micros),
    ])
}

pub fn value_sizes(results: &Results) -> Option<Study> {
    let show = |bytes: f64| in_bytes(bytes as u64).replace(".0", "");
    Some(Study {
        name: "value-size",
        title: "ringkv: value size".to_owned(),
        lead: "16 clients, and values from 16 bytes to 1 MiB, the largest that ringkv accepts by default. Both scales \
               are logarithmic."
            .to_owned(),
        charts: sweep(results, Part::ValueSize, "value size", show, Axis::Log10)?,
        sheets: vec![costs(results, Part::ValueSize, "value size", show)],
        ..Study::default()
    })
}

pub fn clients(results: &Results) -> Option<Study> {
    Some(Study {
        name: "clients",
        title: "ringkv: number of clients".to_owned(),
        lead: "Each client has one request in flight. With more clients, more writes share each sync and each message \
               between nodes, until the CPU is saturated and further clients only add latency."
            .to_owned(),
        charts: sweep(results, Part::Clients, "clients", thousands, Axis::FromZero)?,
        sheets: vec![costs(results, Part::Clients, "clients", thousands)],
        ..Study::default()
    })
}

pub fn partitions(results: &Results) -> Option<Study> {
    let mut idle = Sheet::new(
        "Idle clusters, all nodes together",
        &["partitions", "CPU, share of one core", "memory"],
    );
    for it in &results.idle {
        let Some(partitions) = it.partitions else { continue };
        let (share, memory) = (it.processor_share, it.resident_bytes);
        idle.row([Cell::Count(partitions.into()), Cell::Percent(share, 1), Cell::Bytes(memory)]);
    }
    Some(Study {
        name: "partitions",
        title: "ringkv: number of partitions".to_owned(),
        lead: "The number of partitions is chosen when a cluster is created. More partitions spread the data more \
               evenly over many nodes, but each is a Raft group that costs memory and CPU time even when idle."
            .to_owned(),
        charts: sweep(results, Part::Partitions, "partitions", thousands, Axis::FromZero)?,
        sheets: vec![costs(results, Part::Partitions, "partitions", thousands), idle],
        ..Study::default()
    })
}

pub fn caches(results: &Results) -> Option<Study> {
    let percent = |share: f64| format!("{:.0} %", share * 100.0);
    Some(Study {
        name: "cache",
        title: "ringkv: more data than the cache holds".to_owned(),
        lead: "Random reads with a block cache from a tenth of the data to more than all of it. On a miss a node reads its \
               files, which are mostly in the page cache of the operating system here; where they are not, the \
               latency of the disk comes on top."
            .to_owned(),
        charts: sweep(results, Part::Cache, "cache size, relative to the data", percent, Axis::FromZero)?,
        sheets: vec![costs(results, Part::Cache, "cache size", percent)],
        ..Study::default()
    })
}

/// Returns a table with the cost per request at each step of a sweep.
fn costs(results: &Results, part: Part, x_name: &'static str, show_x: Show) -> Sheet {
    let columns = [
        "load",
        x_name,
        "per second",
        "server CPU",
        "range",
        "disk writes",
        "syncs per 1,000",
        "failures",
    ];
    let mut sheet = Sheet::new("Cost of a request", &columns);
    for load in ["put", "get"] {
        for step in steps(results, part) {
            let rounds =
                || samples(results, part, System::Ringkv, load).filter(|it| it.varied == step);
            let Some(server) = Spread::of(rounds().map(|it| it.cost.server_micros)) else {
                continue;
            };
            let median = |value: fn(&Sample) -> Option<f64>, show: Show| {
                let spread = Spread::of(rounds().filter_map(value));
                spread.map_or(Cell::Missing, |spread| Cell::Measure(show(spread.median)))
            };
            sheet.row([
                Cell::text(load),
                Cell::Measure(show_x(step)),
                median(|it| Some(it.per_second), thousands),
                Cell::Measure(micros(server.median)),
                Cell::Measure(format!("{} - {}", micros(server.low), micros(server.high))),
                median(|it| Some(it.cost.written_bytes), |bytes| in_bytes(bytes as u64)),
                median(|it| Some(it.cost.syncs? * 1000.0), thousands),
                Cell::Count(rounds().map(|it| it.failures).sum()),
            ]);
        }
    }
    sheet
}

/// Returns the distinct values of the swept parameter, in ascending order.
fn steps(results: &Results, part: Part) -> Vec<f64> {
    let samples = results.samples.iter().filter(|it| it.part == part);
    let mut steps: Vec<f64> = samples.map(|it| it.varied).collect();
    steps.sort_by(f64::total_cmp);
    steps.dedup();
    steps
}
