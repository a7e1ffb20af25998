//! The case `overload`: puts at several times the peak rate, against nodes that get little CPU time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kvapi::Consistency;
use loadgen::{Report, RingkvClient, Schedule, Target};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{beside, failures, throttle};
use crate::cases::Run;
use crate::cluster::Cluster;
use crate::session::Load;

/// The rest of the time is for the load generator.
const CPU_SHARE: f64 = 0.15;
const CPU_PERIOD: Duration = Duration::from_millis(20);
/// The calls in flight at the peak.
const PEAK_CALLS: usize = 500;
/// Each client's name, whether it is the Rust client, and its maximum number of calls in flight.
const CLIENTS: [(&str, bool, usize); 2] =
    [("the Rust client", true, 40_000), ("plain HTTP", false, 3000)];

pub fn run(run: &mut Run) -> Result<()> {
    let files = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: files, maximum: files })?;
    for deadline in [Duration::from_millis(250), Duration::from_secs(5)] {
        // The plain HTTP client sends no timeout.
        let timeout = format!("--request-timeout={}ms", deadline.as_millis() * 9 / 10);
        let cluster =
            Cluster::ringkv(&run.session.config, &["--partitions", "16", "--", &timeout])?;
        for (client, is_library, calls_max) in CLIENTS {
            let sender = Sender { cluster: &cluster, deadline, is_library };
            let peak =
                sender.put(run, PEAK_CALLS, Schedule::Closed(run.sizes.load / 2))?.per_second;
            for (factor, percent_min) in [(3.0, 70.0), (10.0, 50.0)] {
                let report =
                    sender.put(run, calls_max, Schedule::Open(factor * peak, run.sizes.load))?;
                let name = format!("{client}, {deadline:?}, {factor} times the peak");
                run.record_share(&format!("{name}, rate"), (report.per_second, peak), percent_min);
                if failures(&report) > 0 {
                    eprintln!("  ... {:?}", report.errors);
                    let unsent = report.errors.get("connect").copied().unwrap_or(0);
                    let counts = ((report.retryable + unsent) as f64, failures(&report) as f64);
                    run.record_share(
                        &format!("{name}, failures that were not applied"),
                        counts,
                        90.0,
                    );
                }
            }
        }
    }
    Ok(())
}

struct Sender<'a> {
    cluster: &'a Cluster,
    deadline: Duration,
    is_library: bool,
}

impl Sender<'_> {
    fn put(&self, run: &Run, calls: usize, schedule: Schedule) -> Result<Report> {
        run.session.settle(self.cluster)?;
        let (plan, options) =
            (Load::small("put", 0.0, calls, 100_000).plan(0), run.session.run_options(calls));
        let target = self.cluster.ringkv_target().context("the cluster is not ringkv")?;
        let target = Arc::new(Target { timeout: self.deadline, ..target.clone() });
        let library =
            || self.cluster.client().expect("the addresses are valid").with_deadline(self.deadline);
        let plain = |number| RingkvClient::new(Arc::clone(&target), Arc::clone(&plan), number);
        let send = || match self.is_library {
            true => {
                loadgen::run_library(&plan, schedule, &options, Consistency::default(), &library)
            }
            false => loadgen::run(&plan, schedule, &options, plain),
        };
        let servers = self.cluster.servers();
        Ok(beside(|| throttle(servers, CPU_SHARE, CPU_PERIOD), send)?)
    }
}
