//! The case `wide`: transactions that read or write all accounts, alone and beside transfers.

use std::time::Instant;

use anyhow::{Result, ensure};
use kvapi::batch::BatchOp;
use kvapi::txn::{TXN_PATH, TxnRequest};

use super::clients::{Clients, Log, WARM_UP, record_failures};
use super::{Delay, Setup};
use crate::cases::Run;
use crate::cases::bulk::Action;
use crate::http;
use crate::session::Load;

const ACCOUNTS: u64 = 1000;
const BALANCE: &str = "100";
/// Paced, so that the case measures conflicts rather than a saturated CPU.
const TRANSFER_CLIENTS: Clients = Clients::Paced(4);
/// Target, relative to the uncontended write.
const LATENCY_RATIO_MAX: f64 = 3.0;

pub fn run(run: &mut Run) -> Result<()> {
    [Delay::None, Delay::Zones, Delay::Syncs].into_iter().try_for_each(|it| measure(run, it))
}

fn measure(run: &mut Run, delay: Delay) -> Result<()> {
    let setup = &Setup::start(run, 0, delay, &[])?;
    let plan = &Load::small("transfer", 0.0, 1, ACCOUNTS).plan(0);
    run.bulk(&setup.cluster, plan, 0..ACCOUNTS, Action::PutWith(|_, _| BALANCE.into()))?;
    let key = |number: u64| {
        let mut key = Vec::new();
        plan.write_key(number, &mut key);
        key
    };
    let bodies = [
        body((0..ACCOUNTS).map(|it| BatchOp::get(key(it))))?,
        body((0..ACCOUNTS).map(|it| BatchOp::put(key(it), BALANCE)))?,
    ];
    let read_and_write = || {
        let (mut logs, started) = (<[Log; 2]>::default(), Instant::now());
        for round in 0..run.rounds() {
            for (log, body) in logs.iter_mut().zip(&bodies) {
                // The previous transaction may still be releasing its locks.
                run.sleep(WARM_UP / 2)?;
                log.record(|| send(setup, round, body));
            }
        }
        anyhow::Ok((logs, started..Instant::now()))
    };
    let transfer = |node: usize| {
        move |index: u64| {
            let from = plan.operation(2 * index).key;
            let to = (from + plan.operation(2 * index + 1).key.max(1)) % ACCOUNTS;
            send(setup, node, &body([BatchOp::incr(key(from), -1), BatchOp::incr(key(to), 1)])?)
        }
    };
    let (alone, quiet) = read_and_write()?;
    let (transfers, (beside, busy)) = TRANSFER_CLIENTS.during(transfer, read_and_write)?;

    let name = delay.name();
    let [read_ms, write_ms] = alone.each_ref().map(|log| log.percentile_ms(50, &quiet));
    run.record(&format!("{name}: alone"), format!("read {read_ms:.0} ms, write {write_ms:.0} ms"));
    for (kind, log) in ["read", "write"].into_iter().zip(&beside) {
        let latency_ms = log.percentile_ms(50, &busy);
        let ratio = latency_ms / write_ms;
        run.record_with_target(
            &format!("{name}: {kind} beside transfers"),
            format!("{latency_ms:.0} ms, {ratio:.1} times the write alone"),
            &format!("<= {LATENCY_RATIO_MAX} times"),
            ratio <= LATENCY_RATIO_MAX,
        );
    }
    record_failures(run, &format!("{name}: reads and writes"), alone.iter().chain(&beside));
    let (rate, p99) = (transfers.rate(&busy), transfers.percentile_ms(99, &busy));
    let name = format!("{name}: transfers");
    run.record(&name, format!("{rate:.0} per second, p99 {p99:.0} ms"));
    record_failures(run, &name, [&transfers]);
    Ok(())
}

fn body(ops: impl IntoIterator<Item = BatchOp>) -> Result<Vec<u8>> {
    Ok(serde_json::to_vec(&TxnRequest::new(ops.into_iter().collect()))?)
}

fn send(setup: &Setup, node: usize, body: &[u8]) -> Result<()> {
    let addresses = setup.cluster.addresses();
    let response = http::request(&addresses[node % addresses.len()], "POST", TXN_PATH, body)?;
    let status = response.status;
    ensure!(status == 200, "{}", http::describe(status, response.body.as_bytes()));
    Ok(())
}
