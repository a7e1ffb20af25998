//! The part `resilience`: sick nodes, overload, clean-up, skew and rolling restarts.

pub mod cleanup;
pub mod overload;
pub mod rebalance;
pub mod restart;
pub mod sick;

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::Result;
use loadgen::{Report, UNFINISHED};
use rustix::process::{Pid, Signal, kill_process};
use test_faults::proxy::Proxy;

use super::Run;
use super::shim::Shim;
use crate::cluster::{Cluster, metric, wait};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Runs `work`, while another thread keeps repeating `step`.
pub fn beside<T>(mut step: impl FnMut() + Send, work: impl FnOnce() -> T) -> T {
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                step();
            }
        });
        let _done = SetOnDrop(&is_done);
        work()
    })
}

/// Lets processes run for a share of one period. This acts like a CPU quota, and needs no privileges.
fn throttle(pids: &[u32], share: f64, period: Duration) {
    for (signal, share) in [(Signal::STOP, 1.0 - share), (Signal::CONT, share)] {
        pids.iter().for_each(|pid| send(signal, *pid));
        thread::sleep(period.mul_f64(share));
    }
}

fn send(signal: Signal, pid: u32) {
    // The load notices if a process has exited.
    let _ = i32::try_from(pid).ok().and_then(Pid::from_raw).map(|it| kill_process(it, signal));
}

/// Routes the peer connections that the shim's processes open through proxies.
fn proxy_peers(run: &Run, shim: &Shim, delay: Duration) -> Result<Vec<Proxy>> {
    let ports = |offset| [0, 10, 20].map(|node| run.session.config.port + node + offset);
    let (peers, proxies) = (ports(1), ports(3));
    shim.redirect(peers, proxies)?;
    proxies.into_iter().zip(peers).map(|(proxy, peer)| Proxy::start(proxy, peer, delay)).collect()
}

/// Waits until each node leads its share of the partitions.
fn wait_balanced(cluster: &Cluster, partitions: u32) -> Result<()> {
    let leads = |address: &String| {
        metric(address, "ringkv_replicas{role=\"leader\"}") >= Some(f64::from(partitions / 3))
    };
    wait("balanced leaders", || cluster.addresses().iter().all(leads).then_some(()))
}

fn failures(report: &Report) -> u64 {
    report.errors.iter().filter(|(kind, _)| *kind != UNFINISHED).map(|(_, count)| count).sum()
}

impl Run<'_> {
    fn record_share(&mut self, name: &str, (part, whole): (f64, f64), percent_min: f64) {
        let percent = 100.0 * part / whole;
        let (text, target) =
            (format!("{percent:.0}% ({part:.0} of {whole:.0})"), format!(">= {percent_min}%"));
        self.record_with_target(name, text, &target, percent >= percent_min);
    }

    fn record_failures(&mut self, name: &str, report: &Report) {
        let text = format!(
            "{} beside {} successes {:?}",
            failures(report),
            report.operations,
            report.errors
        );
        self.record_with_target(&format!("{name}, failures"), text, "none", failures(report) == 0);
    }
}
