//! The case `idempotent-put`: the servers' CPU time for a put, while as many idempotency records
//! expire as are written.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvapi::{IdempotencyKey, PutOptions};
use loadgen::{Client, Completion, Operation, Plan, Schedule};

use crate::cases::{Run, median};
use crate::cluster::Cluster;
use crate::session::Load;

const WINDOW: Duration = Duration::from_secs(2);
/// Longer than the window, so that records are expiring.
const WARM_UP: Duration = Duration::from_secs(4);
const RATIO_MAX: f64 = 1.25;

pub fn run(run: &mut Run) -> Result<()> {
    for calls in [1, 128] {
        let mut plain_micros = Vec::new();
        let mut ratios = Vec::new();

        for _ in 0..run.rounds() {
            let cluster = Cluster::ringkv(&run.session.config, &[])?;
            let (plain, idempotent) = measure(run, &cluster, calls)?;

            plain_micros.push(plain);
            ratios.push(idempotent / plain);
        }

        run.record(&format!("{calls} in flight, plain"), median(plain_micros, 0, "µs").1);
        run.record_at_most(&format!("{calls} in flight, idempotent"), ratios, "times", RATIO_MAX);
    }
    Ok(())
}

/// Returns the CPU time of a plain put and of an idempotent put, in microseconds.
pub fn measure(run: &Run, cluster: &Cluster, calls: usize) -> Result<(f64, f64)> {
    let duration = run.session.results.effort.duration;
    let measure = |is_idempotent, length| cpu_micros(run, cluster, calls, is_idempotent, length);

    measure(false, Duration::from_secs(1))?;
    let plain = measure(false, duration)?;
    measure(true, WARM_UP)?;
    Ok((plain, measure(true, duration)?))
}

fn cpu_micros(
    run: &Run,
    cluster: &Cluster,
    calls: usize,
    is_idempotent: bool,
    length: Duration,
) -> Result<f64> {
    let plan = Load::small("put", 0.0, calls, 100_000).plan(0);
    let client = cluster.client()?.with_deadline(WINDOW / 2);
    let writer = |_| Writer { client: client.clone(), plan: Arc::clone(&plan), is_idempotent };

    let before = cluster.usage().cpu_time;
    let report =
        loadgen::run(&plan, Schedule::Closed(length), &run.session.run_options(calls), writer)?;
    let used = cluster.usage().cpu_time - before;

    ensure!(report.operations > 0, "all puts have failed: {:?}", report.errors);
    Ok(used.as_secs_f64() * 1e6 / report.operations as f64)
}

struct Writer {
    client: kvapi::Client,
    plan: Arc<Plan>,
    is_idempotent: bool,
}

impl Client for Writer {
    async fn perform(&mut self, index: u64, operation: Operation) -> (Completion, u64) {
        let mut key = Vec::new();
        self.plan.write_key(operation.key, &mut key);
        let value = self.plan.value(index);
        let options = PutOptions::default();

        let result = if self.is_idempotent {
            let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
            let idempotency_key = IdempotencyKey::new(format!("{now:016x}{index:016x}"))
                .and_then(|key| key.with_window(WINDOW))
                .expect("the key and the window are valid");
            self.client.with_idempotency_key(idempotency_key).put(&key, value, &options).await
        } else {
            self.client.put(&key, value, &options).await
        };
        (result.map_or(Completion::Rejected, |_| Completion::Done), 0)
    }
}
