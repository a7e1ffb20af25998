//! Accounts and transfers between them. The total is right only if every transaction is whole.

use std::time::Duration;

use anyhow::{bail, ensure};
use futures_util::TryStreamExt;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::txn::TXN_PATH;
use kvapi::{ListedKey, ScanOptions};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

const ACCOUNTS: u32 = 64;
const OPENING_BALANCE: i64 = 1_000_000;
pub const TOTAL: i64 = ACCOUNTS as i64 * OPENING_BALANCE;
const CLIENTS: usize = 8;
/// A client backs off for this long after a failure.
const BACKOFF: Duration = Duration::from_millis(20);

/// Creates all accounts in one transaction. From then on, a backup needs a cut.
pub async fn open_accounts(cluster: &Cluster) -> anyhow::Result<()> {
    let value = OPENING_BALANCE.to_string();
    let put = |number| json!({"op": "put", "key": account(number), "value": value});
    let ops: Vec<Value> = (0..ACCOUNTS).map(put).collect();
    let mut wire = Wire::new(cluster.node(0).client_address());
    wait_for("the accounts", READY_DEADLINE, async || {
        transact(&mut wire, &ops).await.map_err(|error| error.to_string())
    })
    .await
}

/// Returns the sum of all balances. No transfer may be running.
pub async fn total(cluster: &Cluster) -> anyhow::Result<i64> {
    let accounts = scan(cluster, "account/").await?;
    ensure!(accounts.len() == ACCOUNTS as usize, "{} accounts exist", accounts.len());
    let mut total = 0;
    for account in accounts {
        total += std::str::from_utf8(&account.value.unwrap_or_default())?.parse::<i64>()?;
    }
    Ok(total)
}

pub async fn scan(cluster: &Cluster, prefix: &'static str) -> anyhow::Result<Vec<ListedKey>> {
    let client = cluster.routing_client(READY_DEADLINE).await?;
    let options = ScanOptions { prefix: prefix.into(), ..ScanOptions::default() };
    Ok(client.scan(options).try_collect().await?)
}

/// Clients that transfer random amounts through all nodes, until this is dropped. They ignore
/// failures, because a transfer keeps the total whether it commits or not.
pub struct Transfers {
    committed: watch::Receiver<u64>,
    _clients: JoinSet<()>,
}

impl Transfers {
    /// Starts the clients, and waits for their first commits.
    pub async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let ((counter, committed), mut clients) = (watch::channel(0), JoinSet::new());
        for address in cluster.addresses().into_iter().cycle().take(CLIENTS) {
            clients.spawn(transfer(Wire::new(address), counter.clone()));
        }
        let transfers = Self { committed, _clients: clients };
        transfers.wait_for_commits().await?;
        Ok(transfers)
    }

    /// Waits until there have been as many further commits as there are accounts.
    pub async fn wait_for_commits(&self) -> anyhow::Result<()> {
        let before = *self.committed.borrow();
        wait_for("transfers to commit", READY_DEADLINE, async || {
            let count = *self.committed.borrow() - before;
            if count >= u64::from(ACCOUNTS) { Ok(()) } else { Err(format!("{count} commits")) }
        })
        .await
    }
}

async fn transfer(mut wire: Wire, committed: watch::Sender<u64>) {
    loop {
        let from = rand::random_range(0..ACCOUNTS);
        let to = (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS;
        // The amounts differ, so that two split transfers do not cancel out.
        let amount: i64 = rand::random_range(1..1000);
        let ops = [(from, -amount), (to, amount)]
            .map(|(number, by)| json!({"op": "incr", "key": account(number), "by": by}));
        match transact(&mut wire, &ops).await {
            Ok(()) => committed.send_modify(|count| *count += 1),
            Err(_) => hold(BACKOFF).await,
        }
    }
}

async fn transact(wire: &mut Wire, ops: &[Value]) -> anyhow::Result<()> {
    let body = json!({ "ops": ops }).to_string().into();
    let request = Request { body, ..Request::new("POST", TXN_PATH) };
    match wire.exchange(&request.header("content-type", "application/json"), READY_DEADLINE).await {
        Exchange::Responded(reply) if reply.status == 200 => Ok(()),
        Exchange::Responded(reply) => bail!("{reply}"),
        Exchange::NotSent(reason) | Exchange::Lost(reason) => bail!("{reason}"),
    }
}

fn account(number: u32) -> String {
    format!("account/{number:02}")
}
