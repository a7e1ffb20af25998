//! Runs every feature through every healthy node, and reports all cells that fail.
//!
//! A rejection or a timeout is a failure. A cell runs again only if its partition had an election
//! meanwhile, as happens on an overloaded machine.

use anyhow::ensure;
use futures_util::stream::{self, StreamExt};

use super::features::{Feature, Probe};
use super::fixture::{Fixture, Healthy, Leaders};

/// A cell that fails this many times is a failure despite the elections: the fault probably causes
/// them.
const ATTEMPTS_MAX: usize = 3;
/// Large values in flight. They fit the smallest write budget, so the matrix itself overloads no
/// node.
const LARGE_CONCURRENCY: usize = 2;
/// Other cells in flight.
const SMALL_CONCURRENCY: usize = 32;

#[derive(Clone, Copy)]
struct Cell {
    feature: Feature,
    node: usize,
}

/// Waits until the leaders have moved, and checks that all cells pass.
pub async fn check(fixture: &Fixture, fault: &str, healthy: &Healthy) -> anyhow::Result<()> {
    report(&failures(fixture, fault, healthy).await)
}

/// Returns an error that lists the failures, if there are any.
pub fn report(failures: &[String]) -> anyhow::Result<()> {
    ensure!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
    Ok(())
}

/// Waits until the leaders have moved, and returns a line for each cell that fails.
pub async fn failures(fixture: &Fixture, fault: &str, healthy: &Healthy) -> Vec<String> {
    let mut failures = Vec::new();
    if let Err(error) = run_attempts(fixture, fault, healthy, &mut failures).await {
        failures.push(format!("{fault}: {error:#}"));
    }
    failures.sort();
    failures
}

async fn run_attempts(
    fixture: &Fixture,
    fault: &str,
    healthy: &Healthy,
    failures: &mut Vec<String>,
) -> anyhow::Result<()> {
    ensure!(!healthy.partitions.is_empty(), "no partition is healthy");
    let mut cells: Vec<Cell> = Vec::new();
    for feature in Feature::all(fixture, healthy) {
        cells.extend(healthy.nodes.iter().map(|&node| Cell { feature, node }));
    }
    let mut before = fixture.wait_leaders(healthy).await?;
    fixture.cluster.annotate_logs(&format!("the matrix starts: {fault}"))?;
    for attempt in 1..=ATTEMPTS_MAX {
        let (large, small): (Vec<Cell>, Vec<Cell>) =
            std::mem::take(&mut cells).into_iter().partition(|cell| cell.feature.is_large());
        let (large, small) = tokio::join!(
            run_cells(fixture, healthy, large, LARGE_CONCURRENCY),
            run_cells(fixture, healthy, small, SMALL_CONCURRENCY),
        );
        let after = fixture.wait_leaders(healthy).await;
        for (cell, error) in large.into_iter().chain(small) {
            let node = &fixture.cluster.node(cell.node).name;
            let line = format!("{fault}: {:?} through {node}: {error:#}", cell.feature);
            match after.as_ref().ok().and_then(|after| election(cell, &before, after)) {
                Some(election) if attempt < ATTEMPTS_MAX => {
                    println!("{line}; running it again, because {election}");
                    cells.push(cell);
                }
                Some(election) => failures.push(format!("{line}; once more, {election}")),
                None => failures.push(line),
            }
        }
        before = after?;
        if cells.is_empty() {
            break;
        }
    }
    Ok(())
}

/// Returns the cells that fail.
async fn run_cells(
    fixture: &Fixture,
    healthy: &Healthy,
    cells: Vec<Cell>,
    concurrency: usize,
) -> Vec<(Cell, anyhow::Error)> {
    let run = |cell: Cell| async move {
        let probe = Probe { fixture, healthy, node: cell.node };
        probe.check(cell.feature).await.err().map(|error| (cell, error))
    };
    let outcomes: Vec<_> =
        stream::iter(cells).map(run).buffer_unordered(concurrency).collect().await;
    outcomes.into_iter().flatten().collect()
}

/// Describes an election in a partition that the cell uses, if there was one.
fn election(cell: Cell, before: &Leaders, after: &Leaders) -> Option<String> {
    before.iter().find_map(|(partition, old)| {
        let new = after.get(partition)?;
        let is_used = cell.feature.partition().is_none_or(|it| it == *partition);
        (is_used && new.term != old.term)
            .then(|| format!("partition {partition} went from term {} to {}", old.term, new.term))
    })
}
