//! The case `transfers`: bounded increments against a loop of reads and conditional writes.

use anyhow::Result;
use kvapi::batch::BatchOp;
use kvapi::{Bounds, Client, ClientError, ClientOptions, Endpoint, ProblemCode, Transaction};
use loadgen::Distribution;

use super::clients::{
    Clients, Log, TimeRange, WARM_UP, describe_failures, record_failures, window,
};
use super::{Delay, Setup};
use crate::cases::Run;
use crate::cases::bulk::Action;
use crate::session::Load;

const ACCOUNTS: u64 = 1000;
const BALANCE: &str = "1000000";
const CLIENTS: Clients = Clients::Unpaced(16);

#[derive(Clone, Copy, Debug)]
enum Method {
    Transact,
    Bounded,
}

pub fn run(run: &mut Run) -> Result<()> {
    for delay in [Delay::None, Delay::Zones] {
        let setup = Setup::start(run, 0, delay, &[])?;

        for round in 1..=run.rounds() {
            for method in [Method::Transact, Method::Bounded] {
                let (log, window) = measure(run, &setup, method)?;
                let rate = log.rate(&window);
                let p99 = log.percentile_ms(99, &window);

                let name = format!("{}: {method:?}, round {round}", delay.name());
                run.record(&name, format!("{rate:.0} per second, p99 {p99:.0} ms"));
                match method {
                    // This recipe is the baseline, and gives up after too many conflicts.
                    Method::Transact => {
                        run.record(&format!("{name}: failed"), describe_failures([&log]).1);
                    }
                    Method::Bounded => record_failures(run, &name, [&log]),
                }
            }
        }
    }
    Ok(())
}

fn measure(run: &mut Run, setup: &Setup, method: Method) -> Result<(Log, TimeRange)> {
    let load =
        Load { distribution: Distribution::Zipf, ..Load::small("transfer", 0.0, 1, ACCOUNTS) };
    let plan = &load.plan(0);
    run.bulk(&setup.cluster, plan, 0..ACCOUNTS, Action::PutWith(|_, _| BALANCE.into()))?;

    let runtime = &tokio::runtime::Runtime::new()?;
    let nodes: Vec<String> =
        setup.cluster.addresses().iter().map(|it| format!("http://{it}")).collect();
    let nodes = Endpoint::parse_list(&nodes.join(","))?;
    let client = &runtime.block_on(Client::connect(&nodes, ClientOptions::default()))?;

    let account = |draw: u64| {
        let mut key = Vec::new();
        plan.write_key(plan.operation(draw).key, &mut key);
        key
    };
    let transfer = |index: u64| {
        let accounts = [account(2 * index), account(2 * index + 1)];
        match method {
            Method::Transact => runtime.block_on(client.transact(|txn| by_reading(txn, &accounts))),
            Method::Bounded => runtime.block_on(by_bounds(client, &accounts)),
        }
    };

    CLIENTS.during(|_| transfer, || window(run, WARM_UP, 5 * WARM_UP))
}

async fn by_reading(txn: Transaction, accounts: &[Vec<u8>; 2]) -> Result<()> {
    txn.get_many(accounts).await?;

    for (account, change) in accounts.iter().zip([-1, 1]) {
        let value = txn.get(account).await?.unwrap_or_default();
        let balance = str::from_utf8(&value)?.parse::<i64>()? + change;
        if balance < 0 {
            break;
        }
        txn.put(account, balance.to_string());
    }
    Ok(())
}

async fn by_bounds(client: &Client, [from, to]: &[Vec<u8>; 2]) -> Result<()> {
    let withdrawal = BatchOp::incr(from, -1).within(Bounds::at_least(0));

    match client.txn(vec![withdrawal, BatchOp::incr(to, 1)]).await {
        Err(ClientError::Problem(problem)) if problem.code == ProblemCode::PreconditionFailed => {
            Ok(())
        }
        result => Ok(result.map(drop)?),
    }
}
