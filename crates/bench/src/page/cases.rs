//! The page sections for the cases, which show each figure next to its target.

use clap::ValueEnum;
use studies::{Cell, Sheet, Study};

use crate::cluster::System;
use crate::results::{Case, Figure, Part, Results};

pub fn large(results: &Results) -> Option<Study> {
    let remark = "Kvrocks is one unreplicated server that does not sync its writes.";
    section(results, Part::Large, ("large", "More data than memory", remark))
}

pub fn scale(results: &Results) -> Option<Study> {
    let remark =
        format!("Figures are medians of {} rounds, with their range.", results.effort.rounds);
    section(results, Part::Scale, ("scale", "Scaling", &remark))
}

pub fn cpu(results: &Results) -> Option<Study> {
    let remark = format!(
        "CPU times are those of {} rounds together; other figures are medians.",
        results.effort.rounds
    );
    section(results, Part::Cpu, ("cpu", "CPU time", &remark))
}

pub fn transactions(results: &Results) -> Option<Study> {
    let remark = format!(
        "CPU times and counts are those of {} rounds together; other figures are medians.",
        results.effort.rounds
    );
    section(results, Part::Transactions, ("transactions", "Transactions", &remark))
}

pub fn resilience(results: &Results) -> Option<Study> {
    let remark = "Rates count only successful requests. Each figure is from one round.";
    section(results, Part::Resilience, ("resilience", "Sick nodes and overload", remark))
}

pub fn applications(results: &Results) -> Option<Study> {
    let remark = "Redis is one server that syncs every write.";
    section(results, Part::Applications, ("applications", "Beyond gets and puts", remark))
}

pub fn breadth(results: &Results) -> Option<Study> {
    let remark = "Failures come first, then the worst ratios. Ratios to other rows are per item.";
    section(results, Part::Breadth, ("breadth", "Breadth", remark))
}

pub fn zipfian(results: &Results) -> Option<Study> {
    let remark = "Rates count only successful requests; latencies include failed requests.";
    section(results, Part::Zipfian, ("zipfian", "Popular keys", remark))
}

fn section(
    results: &Results,
    part: Part,
    (name, title, remark): (&'static str, &str, &str),
) -> Option<Study> {
    let cases = Case::value_variants().iter().filter(|case| case.part() == part);
    let sheets = cases.map(|case| sheet(results, *case));
    let sheets: Vec<Sheet> = sheets.filter(|sheet| !sheet.rows.is_empty()).collect();
    let version =
        |(system, version): &(System, String)| (system.name().to_owned(), version.as_str().into());
    (!sheets.is_empty()).then(|| Study {
        name,
        title: title.to_owned(),
        lead: format!("Each table shows one case. The bars are ringkv's targets; rows without a bar give context. {remark}"),
        sheets,
        settings: serde_json::Value::Object(results.systems.iter().map(version).collect()),
        ..Study::default()
    })
}

fn sheet(results: &Results, case: Case) -> Sheet {
    let mut sheet = Sheet::new(case.title(), &["", "measured", "bar", "result"]);
    for Figure { name, value, bar: target, .. } in
        results.figures.iter().filter(|it| it.case == case)
    {
        let (target, verdict) =
            target.as_ref().map_or(("", ""), |target| (&target.text, target.verdict()));
        sheet.row([name, value, target, verdict].map(Cell::text));
    }
    sheet
}

/// Returns one summary line per case for the terminal.
pub fn summary(results: &Results) -> String {
    let line = |case: &Case| {
        let figures = results.figures.iter().filter(|it| it.case == *case);
        let targets: Vec<_> = figures.filter_map(|it| it.bar.as_ref()).collect();
        let met = targets.iter().filter(|target| target.is_met).count();
        (!targets.is_empty())
            .then(|| format!("{}: {met} of {} bars met\n", case.title(), targets.len()))
    };
    Case::value_variants().iter().filter_map(line).collect()
}
