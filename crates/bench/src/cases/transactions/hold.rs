//! The cases `hold` and `hold-many-partitions`: how long a backup's cut holds writes, on an idle
//! cluster and under transactions. Atomic and instant cuts take turns.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvapi::cuts::{CUTS_PATH, Cut, CutRef, CutRequest, RELEASE_CUT_PATH};

use super::{keys, metric_sum, record_errors, transactions, under_load};
use crate::cases::writes::Errors;
use crate::cases::{Run, median};
use crate::cluster::Cluster;
use crate::http;

/// Longer than a node tries to take a cut, so that the node's own error arrives first.
const CUT_TIMEOUT: Duration = Duration::from_secs(70);
/// The kinds of cuts, and whether they are instant.
const KINDS: [(&str, bool); 2] = [("atomic", false), ("instant", true)];
/// Target.
const HOLD_MS_MAX: f64 = 500.0;

/// The cuts of one kind.
#[derive(Default)]
struct Cuts {
    holds_ms: Vec<f64>,
    errors: Errors,
}

/// Runs the case `hold`.
pub fn default_partitions(run: &mut Run) -> Result<()> {
    measure(run, "256", Some(HOLD_MS_MAX))
}

/// Runs the case `hold-many-partitions`, whose only target is that every cut succeeds.
pub fn many_partitions(run: &mut Run) -> Result<()> {
    measure(run, "4096", None)
}

fn measure(run: &mut Run, partitions: &str, hold_ms_max: Option<f64>) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &["--partitions", partitions])?;
    run.stable_terms(&cluster)?;
    let idle = take_cuts(run, &cluster)?;
    record(run, "idle", &idle, hold_ms_max);

    let sets = keys::spanning(&keys::of_puts(run, &cluster)?, 2);
    let load = transactions(run, keys::numbers(&sets));
    let (report, loaded) = under_load(run, &cluster, &load, |_| take_cuts(run, &cluster))?;
    record(run, "under transactions", &loaded, hold_ms_max);
    run.record("transactions meanwhile", format!("{:.0} per second", report.per_second));
    record_errors(run, "transactions meanwhile", [&report]);
    // A node retries a failed cut, and `hold_ms` covers all attempts.
    let failed = metric_sum(&cluster, "ringkv_backup_cuts_total{outcome=\"failed\"");
    run.record("failed attempts", failed.to_string());
    Ok(())
}

fn take_cuts(run: &Run, cluster: &Cluster) -> Result<[Cuts; 2]> {
    let (address, mut cuts) = (&cluster.addresses()[0], <[Cuts; 2]>::default());
    for _ in 0..run.rounds() {
        for ((_, is_instant), cuts) in KINDS.into_iter().zip(&mut cuts) {
            run.sleep(run.session.results.effort.duration)?;
            let request = serde_json::to_vec(&CutRequest::new(is_instant, false))?;
            let response = http::request_within(CUT_TIMEOUT, address, "POST", CUTS_PATH, &request)?;
            if response.status != 200 {
                cuts.errors.count(http::describe(response.status, response.body.as_bytes()));
                continue;
            }
            let cut: Cut = serde_json::from_str(&response.body).context("invalid cut response")?;
            cuts.holds_ms.push(cut.hold_ms as f64);
            release(address, cut.id.context("the node took no cut")?)?;
        }
    }
    Ok(cuts)
}

fn release(address: &str, id: String) -> Result<()> {
    let request = serde_json::to_vec(&CutRef::new(id))?;
    let http::Response { status, body } =
        http::request(address, "POST", RELEASE_CUT_PATH, &request)?;
    ensure!(status == 200, "cannot release a cut: {}", http::describe(status, body.as_bytes()));
    Ok(())
}

fn record(run: &mut Run, state: &str, cuts: &[Cuts; 2], hold_ms_max: Option<f64>) {
    let target = hold_ms_max.map_or("every cut succeeds".to_owned(), |max| format!("< {max} ms"));
    for ((kind, _), Cuts { holds_ms, errors }) in KINDS.into_iter().zip(cuts) {
        let (hold_ms, text) = match holds_ms.is_empty() {
            true => (f64::INFINITY, "no cut".to_owned()),
            false => median(holds_ms.iter().copied(), 0, "ms"),
        };
        let has_errors = !errors.0.is_empty();
        let text = if has_errors { format!("{text}; errors: {errors}") } else { text };
        let is_met = !has_errors && hold_ms_max.is_none_or(|max| hold_ms < max);
        run.record_with_target(&format!("{kind} cut, {state}"), text, &target, is_met);
    }
}
