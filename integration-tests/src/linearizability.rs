//! A linearizability run under faults. Clients of [hot keys](crate::hot_keys), [journals], [a
//! set](crate::set), [registers] and [lists](list_append) run while nodes are killed, paused, cut
//! off, added and removed. Their histories are checked at the end. A run can instead use the
//! [clients that users have](crate::user_clients).
//!
//! All random choices derive from one seed. The processes are real, so the seed reproduces the
//! choices of a run, but not its interleaving.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::checker::{self, Verdict};
use crate::cluster::ports::{self, Reservation};
use crate::cluster::{Cluster, ClusterOptions};
use crate::history::{Operation, Outcome, RunClock};
use crate::hot_keys::{HotKeyClient, KEY_PREFIX, Protocol, Shared};
use crate::journals::{self, JournalClient};
use crate::list_append::{self, Workload, WorkloadOptions};
use crate::nemesis::{Fault, Nemesis, NetworkFault};
use crate::network;
use crate::plans::{PLAN_DEADLINE, kvctl_ok, wait_check};
use crate::registers::{self, RegisterClient};
use crate::set::{self, SetClient};
use crate::shim::Shim;
use crate::user_clients::{Library, Route, Usage, UserClients};
use crate::wait::hold;
use crate::watch_checker::WatchChecker;

/// Number of clients that write journals.
const JOURNAL_CLIENTS: u64 = 2;
/// Interval between the batches of one register client.
const BATCH_PACE: Duration = Duration::from_millis(200);

/// The parameters of a run. The run continues until all minimums are reached.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Seed for all random choices.
    pub seed: u64,
    /// Minimum number of completed operations, including writes with an unknown outcome.
    pub operations_min: usize,
    /// Minimum number of writes with an unknown outcome.
    pub unknown_min: usize,
    pub faults_min: usize,
    /// The kinds of faults to inject.
    pub kinds: Vec<Fault>,
    /// Minimum duration of fault injection.
    pub duration_min: Duration,
    /// Number of faults after which the next plan starts. `None` disables membership changes.
    pub faults_per_plan: Option<usize>,
    /// Number of hot-key clients.
    pub clients: u32,
    /// Interval between the bursts of one hot-key client.
    pub pace: Duration,
    /// Number of register clients.
    pub batch_clients: u64,
    /// The clients of transactions, if any.
    pub transactions: Option<WorkloadOptions>,
    /// Whether the nodes are the containers of `docker-compose.yml`.
    pub uses_compose: bool,
    /// Whether nodes and clients use credentials.
    pub is_secure: bool,
    /// Timeout of the whole run, excluding the check.
    pub deadline: Duration,
    /// The node binary. Defaults to `kvnode`.
    pub binary: Option<PathBuf>,
    /// Extra arguments for every node.
    pub arguments: Vec<String>,
    /// Whether clients use only the features of the first release, so that older binaries can take
    /// part.
    pub is_legacy: bool,
    /// Whether every second hot-key client uses the Redis protocol.
    pub uses_redis: bool,
    /// Whether the [users' libraries](crate::user_clients) replace the harness's own clients.
    pub uses_libraries: bool,
    /// Whether the run is meant to find a violation, in which case no logs are kept for debugging.
    pub is_violation_expected: bool,
}

impl RunOptions {
    /// Returns the options of the short run in the test suite.
    pub fn small(seed: u64) -> Self {
        Self {
            seed,
            operations_min: 10_000,
            unknown_min: 100,
            faults_min: 3 * Fault::ALL.len(),
            kinds: Fault::ALL.to_vec(),
            duration_min: Duration::ZERO,
            faults_per_plan: None,
            clients: 8,
            pace: Duration::from_millis(25),
            batch_clients: 0,
            transactions: None,
            uses_compose: false,
            is_secure: ClusterOptions::default().is_secure,
            deadline: Duration::from_secs(180),
            binary: None,
            arguments: Vec::new(),
            is_legacy: false,
            uses_redis: false,
            uses_libraries: false,
            is_violation_expected: false,
        }
    }

    /// Returns the options of a run in which nodes join and leave during the faults.
    pub fn with_plans(seed: u64) -> Self {
        let kinds = vec![Fault::Kill, Fault::KillLeader, Fault::PauseLeader, Fault::Transfer];
        Self {
            faults_min: 2 * kinds.len(),
            faults_per_plan: Some(kinds.len()),
            kinds,
            unknown_min: 20,
            batch_clients: 1,
            ..Self::small(seed)
        }
    }

    /// Returns the options of a run in which the users' libraries meet each freeze once. The freezes
    /// are given in seconds, with running and with stopped clocks.
    pub fn with_libraries(seed: u64, running: &[u64], stopped: &[u64]) -> Self {
        let freeze = |stops_clocks| move |&seconds: &u64| Fault::Freeze { seconds, stops_clocks };
        let kinds: Vec<_> =
            running.iter().map(freeze(false)).chain(stopped.iter().map(freeze(true))).collect();
        Self {
            uses_libraries: true,
            is_secure: false,
            operations_min: 0,
            unknown_min: 0,
            faults_min: kinds.len(),
            kinds,
            deadline: Duration::from_secs(1800),
            ..Self::small(seed)
        }
    }

    /// Returns the options of the long run.
    pub fn full(seed: u64, operations_min: usize) -> Self {
        Self {
            operations_min,
            unknown_min: 200,
            faults_min: 6 * Fault::ALL.len(),
            deadline: Duration::from_secs(1800),
            ..Self::small(seed)
        }
    }

    /// Returns the options of one soak run: every fault that this machine supports, with a load
    /// light enough for several runs to share a small machine.
    pub fn soak(seed: u64, duration_min: Duration) -> Self {
        let cuts = NetworkFault::ALL
            .into_iter()
            .filter(|_| network::has_own_network())
            .map(Fault::Network);
        Self {
            kinds: Fault::ALL.into_iter().chain(cuts).collect(),
            faults_per_plan: Some(2),
            duration_min,
            deadline: Duration::MAX,
            operations_min: 0,
            unknown_min: 0,
            faults_min: 0,
            clients: 4,
            pace: Duration::from_millis(150),
            transactions: Some(WorkloadOptions {
                pace: Duration::from_millis(150),
                waits_for_decisions: true,
                ..WorkloadOptions::paced(seed)
            }),
            is_secure: seed.is_multiple_of(3),
            ..Self::small(seed)
        }
    }
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Statistics of the hot keys.
    pub verdict: Verdict,
    /// Statistics of the atomic batches.
    pub journals: journals::Verdict,
    pub set: set::Verdict,
    pub registers: registers::Verdict,
    pub transactions: list_append::Verdict,
    pub libraries: BTreeMap<(Library, Route), Usage>,
    /// Number of faults that were injected while moves were in progress.
    pub faults_during_moves: usize,
    /// Number of faults of each kind.
    pub faults: BTreeMap<Fault, usize>,
    /// A summary line for each plan, with the faults that were injected during it.
    pub plans: Vec<String>,
    /// Reads that got a response from a node that had just been resumed.
    pub late_reads: usize,
    /// Reads that followers served. A node's count resets when it restarts.
    pub follower_reads: u64,
    /// Number of events that the watch received.
    pub events: usize,
    /// Time under load.
    pub load_duration: Duration,
    /// Duration of the checks.
    pub check_duration: Duration,
}

impl Report {
    /// Returns the number of checked operations that each had a request of their own.
    pub fn requests(&self) -> usize {
        let Self { verdict: keys, journals, set, .. } = self;
        let of_journals = journals.appended + journals.rejected + journals.reads;
        keys.reads + keys.writes + keys.rejected + of_journals + set.elements + set.listings
    }

    pub fn fault_count(&self) -> usize {
        self.faults.values().sum()
    }
}

/// Returns the seed in `RINGKV_SEED`, or else a random seed. Prints the seed, so that the run can
/// be repeated.
pub fn seed_from_environment() -> anyhow::Result<u64> {
    let seed = match std::env::var("RINGKV_SEED") {
        Ok(seed) => seed.parse().context("RINGKV_SEED is not a number")?,
        Err(_) => rand::rng().random_range(1..1_000_000),
    };
    println!("RINGKV_SEED={seed}");
    Ok(seed)
}

/// Starts a cluster, runs clients and faults, and checks the clients' histories.
///
/// # Errors
/// Fails if a history is not linearizable, a response violates the API contract, a node exits
/// unexpectedly, or the cluster does not recover from a fault.
pub async fn run(options: &RunOptions) -> anyhow::Result<Report> {
    let redis = options.uses_redis.then(ports::reserve).transpose()?;
    let cluster = start_cluster(options, redis.as_ref()).await?;
    let watch_checker = match options.is_legacy {
        true => None,
        false => Some(WatchChecker::start(&cluster, KEY_PREFIX).await?),
    };
    let (clock, started) = (RunClock::start(), Instant::now());
    let mut clients = Clients::start(&cluster, options, redis.as_ref(), clock)?;
    let lists = options.transactions.map(|it| Workload::start(&cluster, it));
    let users = match options.uses_libraries {
        true => Some(UserClients::start(&cluster, &clients.shared, options.seed, clock).await?),
        false => None,
    };
    let random = SmallRng::seed_from_u64(options.seed);
    let freezes = Arc::clone(&clients.shared.freezes);
    let mut nemesis = Nemesis::new(&cluster, options.kinds.clone(), random).with_freezes(freezes);
    let injected =
        inject_until_minimums(&mut nemesis, options, &clients.shared, clock, started).await;
    clients.shared.stop.store(true, Ordering::Relaxed);
    let load_duration = started.elapsed();
    let mut history = gather(clients.hot_keys).await?;
    let calls = gather(clients.journals).await?;
    let mut accesses = gather(clients.registers).await?;
    if injected.is_ok() && !accesses.is_empty() {
        let reader = RegisterClient::new(0, &cluster, SmallRng::seed_from_u64(0), clock);
        accesses.extend(reader.read_all().await?);
    }
    let (faults, faults_during_moves) =
        (nemesis.fault_counts().clone(), nemesis.faults_during_moves());
    let plans = nemesis.plans().to_vec();
    let late = nemesis.into_late_reads();
    let late_reads = late.iter().filter(|read| read.outcome != Outcome::Unknown).count();
    history.extend(late);
    let libraries = match users {
        Some(users) => users.finish(&cluster, &mut history, clock).await?,
        None => BTreeMap::new(),
    };
    let checking = Instant::now();
    let verdict = match checker::check(&history, cluster.directory()) {
        Ok(verdict) => verdict,
        Err(violation) if options.is_violation_expected => {
            cluster.finish()?;
            return Err(violation);
        }
        Err(violation) => return Err(violation),
    };
    let registers = registers::check(accesses)?;
    let transactions = match lists {
        Some(lists) if injected.is_ok() => lists.finish(&cluster).await?,
        Some(lists) => lists.stop_and_check(&cluster).await?,
        None => list_append::Verdict::default(),
    };
    // Reported after the checks above, because a safety violation matters more than a loss of
    // availability.
    injected?;
    ensure!(options.batch_clients == 0 || registers.writes > 0, "no batch has written anything");
    let set = clients.set.join_next().await.transpose()?.transpose()?.unwrap_or_default();
    let journals = journals::check(&cluster.addresses(), calls).await?;
    history.retain(|operation| operation.key.starts_with(KEY_PREFIX));
    let events = match watch_checker {
        Some(watch_checker) => watch_checker.check(&history).await?,
        None => 0,
    };
    if !options.is_legacy {
        wait_check(&cluster, PLAN_DEADLINE).await?;
        let scrub = timeout(PLAN_DEADLINE, kvctl_ok(&cluster, &["scrub"]));
        scrub.await.context("the scrub timed out")??;
    }
    let follower_reads = follower_reads(&cluster).await?;
    cluster.finish()?;
    let check_duration = checking.elapsed();
    Ok(Report {
        verdict,
        journals,
        set,
        registers,
        transactions,
        libraries,
        faults_during_moves,
        faults,
        plans,
        late_reads,
        follower_reads,
        events,
        load_duration,
        check_duration,
    })
}

async fn start_cluster(
    options: &RunOptions,
    redis: Option<&Reservation>,
) -> anyhow::Result<Cluster> {
    if options.uses_compose {
        return Cluster::compose().await;
    }
    let mut cluster = Cluster::start(ClusterOptions {
        binary: options.binary.clone(),
        arguments: options.arguments.clone(),
        preload: Some(Shim::build()?),
        serves_redis: options.uses_libraries,
        has_own_clocks: options.uses_libraries,
        is_secure: options.is_secure && redis.is_none(),
        ..ClusterOptions::default()
    })
    .await?;
    if options.faults_per_plan.is_some() {
        for zone in ["z1", "z2", "z3"] {
            cluster.add_spare(zone).await?;
        }
        // One move per node at a time, so that many faults hit moves in progress.
        kvctl_ok(&cluster, &["migrate", "throttle", "--moves-per-node", "1"]).await?;
    }
    if let Some(port) = redis {
        // A spare holds no data, so it forwards every command to another node.
        cluster.add_spare_with("z1", &["--redis-addr", &port.address()]).await?;
    }
    Ok(cluster)
}

/// The clients of a run.
#[derive(Default)]
struct Clients {
    shared: Arc<Shared>,
    hot_keys: JoinSet<anyhow::Result<Vec<Operation>>>,
    journals: JoinSet<anyhow::Result<journals::Calls>>,
    registers: JoinSet<anyhow::Result<Vec<registers::Access>>>,
    set: JoinSet<anyhow::Result<set::Verdict>>,
}

impl Clients {
    fn start(
        cluster: &Cluster,
        options: &RunOptions,
        redis: Option<&Reservation>,
        clock: RunClock,
    ) -> anyhow::Result<Self> {
        let mut clients = Self::default();
        if options.uses_libraries {
            return Ok(clients);
        }

        let addresses = cluster.addresses();
        let mut seeds = SmallRng::seed_from_u64(!options.seed);
        let mut random = || SmallRng::seed_from_u64(seeds.random());
        let stop = || Arc::clone(&clients.shared.stop);
        for number in 0..options.clients {
            let protocol = match redis {
                Some(port) if number % 2 == 1 => Protocol::Redis(port.address()),
                _ if options.is_legacy => Protocol::LegacyHttp,
                _ => Protocol::Http,
            };
            let shared = Arc::clone(&clients.shared);
            let client = HotKeyClient::new(number, &addresses, protocol, random(), shared);
            clients.hot_keys.spawn(client.run(options.pace, clock));
        }
        if options.is_legacy {
            return Ok(clients);
        }
        for number in 0..JOURNAL_CLIENTS {
            let client = JournalClient::new(number, &addresses, options.seed, clock);
            clients.journals.spawn(client.run(options.pace / 2, stop()));
        }
        for number in 0..options.batch_clients {
            let client = RegisterClient::new(number, cluster, random(), clock);
            clients.registers.spawn(client.run(BATCH_PACE, stop()));
        }
        clients.set.spawn(SetClient::new(cluster, random())?.run(stop()));
        Ok(clients)
    }
}

/// Waits for the stopped clients, and concatenates their histories.
async fn gather<T: 'static>(
    mut clients: JoinSet<anyhow::Result<Vec<T>>>,
) -> anyhow::Result<Vec<T>> {
    let mut all = Vec::new();
    while let Some(seen) = clients.join_next().await {
        all.extend(seen??);
    }
    Ok(all)
}

/// Returns the number of reads that the running nodes have served as followers.
async fn follower_reads(cluster: &Cluster) -> anyhow::Result<u64> {
    let mut served = 0;
    for node in 0..cluster.nodes().len() {
        if cluster.node(node).is_started() {
            let metrics =
                String::from_utf8_lossy(&cluster.http_get(node, "/metrics").await?).into_owned();
            let reads = metrics.lines().find_map(|line| {
                line.strip_prefix("ringkv_reads_total{path=\"follower\"} ")?.parse::<u64>().ok()
            });
            served += reads.unwrap_or(0);
        }
    }
    Ok(served)
}

async fn inject_until_minimums(
    nemesis: &mut Nemesis<'_>,
    options: &RunOptions,
    shared: &Shared,
    clock: RunClock,
    started: Instant,
) -> anyhow::Result<()> {
    // Pause at the start and between faults, so that there are acknowledged writes to lose.
    hold(Duration::from_millis(500)).await;
    loop {
        let operations = shared.operations.load(Ordering::Relaxed);
        let unknown = shared.unknown.load(Ordering::Relaxed);
        if operations >= options.operations_min
            && unknown >= options.unknown_min
            && nemesis.total() >= options.faults_min
            && started.elapsed() >= options.duration_min
        {
            return nemesis.finish_plan().await;
        }
        ensure!(
            started.elapsed() < options.deadline,
            "only {operations} operations, {unknown} unknown outcomes and {} faults within {:?}",
            nemesis.total(),
            options.deadline
        );
        if options.kinds.is_empty() {
            hold(Duration::from_millis(500)).await;
        }
        if options.faults_per_plan.is_some_and(|faults| nemesis.total().is_multiple_of(faults)) {
            nemesis.start_plan().await?;
        }
        nemesis.inject_next(&shared.keys, clock).await?;
        hold(Duration::from_millis(700)).await;
    }
}
