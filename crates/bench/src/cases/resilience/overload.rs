//! The case `overload`: puts at several times the peak rate, against nodes that get little CPU time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kvapi::Consistency;
use kvapi::admin::STATUS_PATH;
use loadgen::{Report, RingkvClient, Schedule, Target};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{beside, failures, throttle};
use crate::cases::{Run, chosen_rows};
use crate::cluster::Cluster;
use crate::session::Load;

/// The rest of the time is for the load generator.
const CPU_SHARE: f64 = 0.3;
const CPU_PERIOD: Duration = Duration::from_millis(20);
/// The calls in flight at the peak, and at most.
const PEAK_CALLS: usize = 1000;
const LIBRARY_CALLS_MAX: usize = 200_000;
const CONNECTIONS_MAX: usize = 2000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Generator {
    Library,
    Streams,
    Http,
    Transactions,
}

/// The peak is measured with the long timeout.
const SHORT: Duration = Duration::from_millis(250);
const LONG: Duration = Duration::from_secs(5);

const ROWS: [(&str, (Generator, Duration)); 8] = [
    ("rust-client-250ms", (Generator::Library, SHORT)),
    ("rust-client-5s", (Generator::Library, LONG)),
    ("streams-250ms", (Generator::Streams, SHORT)),
    ("streams-5s", (Generator::Streams, LONG)),
    ("http-250ms", (Generator::Http, SHORT)),
    ("http-5s", (Generator::Http, LONG)),
    ("transactions-250ms", (Generator::Transactions, SHORT)),
    ("transactions-5s", (Generator::Transactions, LONG)),
];

pub fn row_names() -> impl Iterator<Item = &'static str> {
    ROWS.into_iter().map(|(name, _)| name)
}

pub fn run(run: &mut Run, rows: &[String]) -> Result<()> {
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })?;

    for (name, (generator, deadline)) in chosen_rows(ROWS, rows)? {
        run.row = Some(name);
        measure_row(run, generator, deadline)?;
    }
    Ok(())
}

fn measure_row(run: &mut Run, generator: Generator, deadline: Duration) -> Result<()> {
    let cluster = Cluster::ringkv(&run.session.config, &["--partitions", "16"])?;
    let sender = |deadline| Sender { cluster: &cluster, deadline, generator };
    let peak = sender(LONG).measure(run, Schedule::Closed(run.sizes.load / 2))?.0.per_second;

    let mut slowest_status = Duration::ZERO;
    for (factor, percent_min) in [(3.0, 70.0), (10.0, 50.0)] {
        let (report, status) =
            sender(deadline).measure(run, Schedule::Open(factor * peak, run.sizes.load))?;
        slowest_status = slowest_status.max(status);

        let name = format!("{factor} times the peak");
        run.record_share(&format!("{name}, rate"), (report.per_second, peak), percent_min);
        eprintln!("  ... {:?}", report.errors);

        // Operations that the generator could not start say nothing about the nodes.
        let count = |kind| report.errors.get(kind).copied().unwrap_or(0);
        let failed = failures(&report) - count("not-started");
        let not_applied = report.retryable + count("connect");
        if failed > 0 {
            let name = format!("{name}, failures that were not applied");
            run.record_share(&name, (not_applied as f64, failed as f64), 90.0);
        }
    }
    run.record("the slowest status request", format!("{slowest_status:.1?}"));
    Ok(())
}

struct Sender<'a> {
    cluster: &'a Cluster,
    deadline: Duration,
    generator: Generator,
}

impl Sender<'_> {
    /// Also returns the longest time that a request for the cluster's status has taken.
    fn measure(&self, run: &Run, schedule: Schedule) -> Result<(Report, Duration)> {
        run.session.settle(self.cluster)?;
        let (servers, mut slowest) = (self.cluster.servers(), Duration::ZERO);
        let poll_status = || {
            std::thread::sleep(Duration::from_millis(500));
            let began = Instant::now();
            slowest = slowest.max(
                self.cluster.admin_get(STATUS_PATH).map_or(Duration::MAX, |_| began.elapsed()),
            );
        };
        let throttled =
            || beside(|| throttle(servers, CPU_SHARE, CPU_PERIOD), || self.send(run, schedule));
        Ok((beside(poll_status, throttled)?, slowest))
    }

    fn send(&self, run: &Run, schedule: Schedule) -> Result<Report> {
        let calls = match (schedule, self.generator) {
            (Schedule::Open(rate, _), Generator::Library) => {
                LIBRARY_CALLS_MAX.min((rate * self.deadline.as_secs_f64() / 2.0) as usize)
            }
            (Schedule::Open(..), _) => CONNECTIONS_MAX,
            _ => PEAK_CALLS,
        };
        let mut load = Load::small("put", 0.0, calls, 100_000);
        if self.generator == Generator::Transactions {
            load.key_sets = Some((0..load.keys).map(|key| vec![2 * key, 2 * key + 1]).collect());
        }
        let (plan, options) = (load.plan(0), run.session.run_options(calls));
        let library =
            || self.cluster.client().expect("the addresses are valid").with_deadline(self.deadline);
        match (self.generator, schedule) {
            (Generator::Streams, Schedule::Open(rate, length)) => {
                tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(
                    async {
                        let routes = self.cluster.client()?.refresh().await?;
                        Ok(loadgen::flood(&routes, &plan, rate, length, self.deadline).await?)
                    },
                )
            }
            (Generator::Library | Generator::Streams, _) => Ok(loadgen::run_library(
                &plan,
                schedule,
                &options,
                Consistency::default(),
                &library,
            )?),
            (Generator::Http | Generator::Transactions, _) => {
                let target = self.cluster.ringkv_target().context("the cluster is not ringkv")?;
                let target = Arc::new(Target { timeout: self.deadline, ..target.clone() });
                let client =
                    |number| RingkvClient::new(Arc::clone(&target), Arc::clone(&plan), number);
                Ok(loadgen::run_ringkv(&plan, schedule, &options, &client)?)
            }
        }
    }
}
