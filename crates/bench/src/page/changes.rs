//! The page section on nodes that join, leave and fail.

use loadgen::SlotSummary;
use studies::chart::{self, Axis, Plot, Series};
use studies::{Cell, Sheet, Study, in_bytes};

use super::micros;
use crate::results::{Change, Results};

pub fn changes(results: &Results) -> Option<Study> {
    (!results.changes.is_empty()).then(|| Study {
        name: "changes",
        title: "ringkv: nodes that join, leave and fail".to_owned(),
        lead: "An open loop at 40 % of the measured peak, unless the name says otherwise: requests start on schedule, half \
               of them writes of 1,000 bytes, however long others take. Latency counts from the scheduled start, so stalls \
               show in full. The shaded period ends when the new node serves, when the drained node is no longer needed, \
               or when the killed node runs again."
            .to_owned(),
        notes: vec![
            "\"failed\" requests got an error or no answer. The load generator does not retry; other clients do."
                .to_owned(),
            "\"copied\" is the data that moved between nodes, and \"memory\" that of all nodes together.".to_owned(),
            format!(
                "The unthrottled join has values of 16,000 bytes and hardly any load. The disk, which all nodes share, \
                 writes {}/s.",
                in_bytes(results.disk_bytes_per_second as u64)
            ),
        ],
        charts: results.changes.iter().map(latency_chart).collect(),
        sheets: vec![latencies(&results.changes), costs(&results.changes)],
        ..Study::default()
    })
}

fn latencies(changes: &[Change]) -> Sheet {
    let columns =
        ["change", "", "before", "meanwhile", "afterwards", "ratio of p99", "longest", "failed"];
    let mut sheet = Sheet::new("Latency: median / p99", &columns);
    let both = |it: &SlotSummary| Cell::Measure(format!("{} / {}", micros(it.p50), micros(it.p99)));
    for change in changes {
        for (kind, [before, during, after]) in [("reads", &change.gets), ("writes", &change.puts)] {
            sheet.row([
                Cell::text(&change.name),
                Cell::text(kind),
                both(before),
                both(during),
                both(after),
                Cell::Number(during.p99 / before.p99.max(1.0), 1),
                Cell::Measure(micros(during.max)),
                Cell::Count(during.failures),
            ]);
        }
    }
    sheet
}

fn costs(changes: &[Change]) -> Sheet {
    let columns =
        ["change", "requests/s", "took", "copied", "per second", "memory before", "most memory"];
    let mut sheet = Sheet::new("What the changes took", &columns);
    for change in changes {
        let seconds = change.span.1 - change.span.0;
        sheet.row([
            Cell::text(&change.name),
            Cell::Number(change.rate, 0),
            Cell::Measure(format!("{seconds:.1} s")),
            Cell::Bytes(change.copied_bytes),
            Cell::Bytes((change.copied_bytes as f64 / seconds) as u64),
            Cell::Bytes(change.resident_bytes.0),
            Cell::Bytes(change.resident_bytes.1),
        ]);
    }
    sheet
}

/// Plots latency over time, with the period of the change shaded.
fn latency_chart(change: &Change) -> String {
    let series = |name: &str, value: fn(&SlotSummary) -> f64| Series {
        name: name.to_owned(),
        points: change.timeline.iter().map(|it| (it.second, value(it))).collect(),
        is_dashed: false,
    };
    chart::plot(&Plot {
        title: &format!("Latency while {}", change.name),
        x_name: "seconds",
        series: &[series("median", |it| it.p50), series("p99", |it| it.p99)],
        axes: [Axis::Linear, Axis::Log10],
        show_x: &|second| format!("{second}"),
        show: micros,
        span: Some((change.span.0, change.span.1, "")),
    })
}
