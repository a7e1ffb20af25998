//! The list-append workload of Jepsen's Elle. Clients append unique elements to a few lists and
//! read whole lists, through transactions, atomic batches and single-key requests. Each read shows
//! the order of all earlier appends, from which the checker infers the transactions' dependencies.

mod checker;
mod client;
mod lists;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tokio::task::JoinSet;

use self::checker::{Outcome, Transaction, check};
pub use self::checker::{VIOLATION, Verdict};
use self::client::ListClient;
use self::lists::Lists;
use crate::cluster::{Cluster, READY_DEADLINE};
use crate::history::RunClock;
use crate::metrics;
use crate::wait::wait_for;

/// Timeout for the leaders to remove the decisions of dead coordinators, which takes 40 s.
const DECISIONS_DEADLINE: Duration = Duration::from_secs(120);
/// A gauge that stays 0 for this long is current, because nodes set it once a second.
const GAUGE_AGE_MAX: Duration = Duration::from_millis(1200);
/// Number of lists in each of the final reads.
const LISTS_PER_FINAL_READ: usize = 50;

/// The parameters of a workload.
#[derive(Clone, Copy, Debug)]
pub struct WorkloadOptions {
    /// Seed for all random choices. Workloads with different seeds use different keys.
    pub seed: u64,
    pub clients: u64,
    /// Interval between the transactions of one client.
    pub pace: Duration,
    /// Number of tags, each in a partition of its own. Fewer tags cause more conflicts.
    pub tags: u32,
    /// Whether [`Workload::finish`] waits until all decisions are removed.
    pub waits_for_decisions: bool,
}

impl WorkloadOptions {
    /// Returns a light load for runs under faults.
    pub fn paced(seed: u64) -> Self {
        let pace = Duration::from_millis(20);
        Self { seed, clients: 6, pace, tags: 8, waits_for_decisions: false }
    }

    /// Returns a load in which most transactions conflict, so that a missing lock shows quickly.
    pub fn contended(seed: u64) -> Self {
        Self { clients: 12, pace: Duration::from_millis(1), tags: 4, ..Self::paced(seed) }
    }
}

/// Running clients.
#[derive(Debug)]
pub struct Workload {
    options: WorkloadOptions,
    lists: Arc<Lists>,
    clock: RunClock,
    stop: Arc<AtomicBool>,
    clients: JoinSet<anyhow::Result<Vec<Transaction>>>,
}

impl Workload {
    /// Starts the clients, which send each request to a random node.
    pub fn start(cluster: &Cluster, options: WorkloadOptions) -> Self {
        let lists = Arc::new(Lists::new(options.seed, options.tags, cluster.partitions()));
        let (clock, stop, clients) = (RunClock::start(), Arc::default(), JoinSet::new());
        let mut workload = Self { options, lists, clock, stop, clients };
        for number in 0..options.clients {
            let client = workload.client(cluster, number);
            workload.clients.spawn(client.run(options.pace, Arc::clone(&workload.stop)));
        }
        workload
    }

    /// Stops the clients and checks their history. The cluster need not be available.
    ///
    /// # Errors
    /// Fails if the history is not strictly serializable, or a response violates the API contract.
    pub async fn stop_and_check(mut self, cluster: &Cluster) -> anyhow::Result<Verdict> {
        check(&self.stop().await?, cluster.directory())
    }

    /// Like [`Workload::stop_and_check`], for a cluster whose faults have healed. Also checks that
    /// no intent remains and that no acknowledged append is lost.
    pub async fn finish(mut self, cluster: &Cluster) -> anyhow::Result<Verdict> {
        let mut history = self.stop().await?;
        // Before the final reads, which would recover the locks that they meet.
        let recovered = wait_no_intents(cluster).await;
        let read = self.read_all(cluster, &mut history).await;
        let verdict = check(&history, cluster.directory())?;
        // Reported after the check, because a safety violation matters more than a blocked key.
        recovered.and(read)?;
        ensure!(verdict.writing > 0 && verdict.read_only > 0, "too little was done: {verdict:?}");
        if self.options.waits_for_decisions {
            wait_zero(cluster, "ringkv_transaction_decisions", DECISIONS_DEADLINE).await?;
        }
        Ok(verdict)
    }

    fn client(&self, cluster: &Cluster, number: u64) -> ListClient {
        let (addresses, lists) = (cluster.addresses(), Arc::clone(&self.lists));
        ListClient::new((self.options.seed, number), &addresses, lists, self.clock)
    }

    async fn stop(&mut self) -> anyhow::Result<Vec<Transaction>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut history = Vec::new();
        while let Some(transactions) = self.clients.join_next().await {
            history.extend(transactions??);
        }
        Ok(history)
    }

    /// Reads every list that was ever used.
    async fn read_all(
        &self,
        cluster: &Cluster,
        history: &mut Vec<Transaction>,
    ) -> anyhow::Result<()> {
        let mut client = self.client(cluster, self.options.clients);
        for keys in self.lists.all().chunks(LISTS_PER_FINAL_READ) {
            let read =
                wait_for("the final read of the lists", READY_DEADLINE, async || {
                    match client.read(keys).await {
                        Ok(read)
                            if read.outcome != Outcome::Committed || read.has_missing_reads() =>
                        {
                            Err(client.last_error().to_owned())
                        }
                        read => Ok(read),
                    }
                });
            history.push(read.await?.context("in the final read")?);
        }
        Ok(())
    }
}

/// Waits until no partition has an intent.
pub async fn wait_no_intents(cluster: &Cluster) -> anyhow::Result<()> {
    wait_zero(cluster, "ringkv_transaction_intents", READY_DEADLINE).await
}

async fn wait_zero(cluster: &Cluster, gauge: &str, deadline: Duration) -> anyhow::Result<()> {
    let mut last_nonzero = Instant::now();
    wait_for(&format!("{gauge} to reach 0"), deadline, async || {
        match metrics::total(cluster, gauge).await {
            Ok(0.0) if last_nonzero.elapsed() >= GAUGE_AGE_MAX => Ok(()),
            Ok(0.0) => Err("0, but only briefly".to_owned()),
            other => {
                last_nonzero = Instant::now();
                Err(format!("{other:?}"))
            }
        }
    })
    .await
}
