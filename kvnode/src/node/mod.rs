//! A running node: the composition root.

mod backlogs;
mod compaction;
mod copied_store;
mod credentials;
mod departure;
mod diagnostics;
mod fence;
mod floor;
mod housekeeping;
mod journal_sync;
mod peer_requests;
mod peer_service;
mod quotas;
mod self_replacement;
pub mod service;
mod stalled_exit;
mod start;
mod stop;
mod tasks;
#[cfg(test)]
mod tests;
mod time;
mod transactions;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use kvapi::alarms::AlarmKind;
use kvcore::cluster::Registration;
use kvcore::decisions::bootstrap::BootstrapSummary;
use kvcore::decisions::bootstrap::{BootstrapOptions, InitError, SeedInCluster};
use kvcore::event::Alarm;
use kvcore::group::GroupSummary;
use kvcore::report::NodeReport;
use kvcore::{ClusterClock, ClusterId, CoreConfig, Settings};
use placement::NodeId;
use storage::snapshot::Snapshots;
use storage::{Database, DiskGuard};
use tokio::sync::watch;

use crate::admission::Admission;
use crate::control::bootstrap;
use crate::control::bootstrap::Acceptor;
use crate::control::registration::{Registrar, RegistrationState};
use crate::control::seeds::Seeds;
use crate::control::view_refresh::{ViewRefresher, ViewSource, epoch_channel};
use crate::core_handle::groups::GroupTable;
use crate::core_handle::recoveries::Recoveries;
use crate::core_handle::{CoreHandle, StopOnDrop};
use crate::core_thread::{CoreThread, Started};
use crate::identity::local::LocalNode;
use crate::observability::alarms::Alarms;
use crate::observability::hot_keys::HotKeys;
use crate::observability::journal::Journal;
use crate::observability::log_once::LogOnce;
use crate::observability::logging;
use crate::observability::traffic::Traffic;
use crate::rate_limits::Limiter;
use crate::replica::scan::Scans;
use crate::replica::scripts::Scripts;
use crate::replica::serve::HomeQuery;
use crate::replica::store::LocalStore;
use crate::replica::transactions::TransactionQueues;
use crate::router::Router;
use crate::runtime::memory::{Memory, Purpose};
use crate::runtime::{clock, listen};
use crate::snapshot;
use crate::snapshot::{ChunkFault, SnapshotSource, TransferControl};
use crate::status::changes::{Observer, ObserverHandle};
use crate::status::node_report::{Reporter, ReporterParts};
use crate::transport::{Listener, MessageThreads, Peers};
use crate::view::ViewHandle;
use crate::watch::Watches;
pub use departure::Departure;
use housekeeping::{run_housekeeping, watch_disk, watch_pressure};
use journal_sync::JournalSync;
use peer_service::PeerHandler;
pub use self_replacement::{move_store, set_store_aside};
pub use start::{NodeConfig, StartError};
use tasks::Tasks;
use watchdog::{Watchdog, WatchdogHandle};

/// A node's own status.
#[derive(Clone, Debug)]
pub struct NodeInfo {
    pub registration: Registration,
    /// `None` until the node is bootstrapped or registered. Once set, it never changes.
    pub cluster: Option<ClusterId>,
    pub registration_state: RegistrationState,
    /// Time since the view was last confirmed, or `None` without a view.
    pub view_age: Option<Duration>,
    /// Alarms for operators, newest last.
    pub alarms: Vec<Alarm>,
    /// The currently unreachable peers, each with the reason.
    pub unreachable: BTreeMap<NodeId, String>,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    local: LocalNode,
    peers: Peers,
    router: Arc<Router>,
    watches: Watches,
    limiter: Limiter,
    admission: Admission,
    traffic: Traffic,
    journal: JournalSync,
    views: ViewSource,
    seeds: Seeds,
    core: CoreHandle,
    groups: GroupTable,
    database: Database,
    disk: Arc<DiskGuard>,
    alarms: Alarms,
    transfers: TransferControl,
    registration: watch::Receiver<RegistrationState>,
    rejoins: bool,
    reporter: Reporter,
    listener: Listener,
    tasks: Tasks,
    observing: ObserverHandle,
    threads: Vec<JoinHandle<()>>,
    _watchdog: WatchdogHandle,
    _end: StopOnDrop,
    _message_threads: MessageThreads,
}

impl Node {
    /// Starts a node. Must be called within a multi-threaded tokio runtime.
    ///
    /// # Errors
    /// After an error, nothing is left running.
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        // 1. Reserve the peer port and open the store.
        let address = config.peer_listen;
        let listen_failed = |source| StartError::Listen { address, source };
        let socket = listen::bind(address).map_err(listen_failed)?;
        let bound_address = socket.local_addr().map_err(listen_failed)?;

        fence::check(&config.data_dir)?;
        Box::pin(floor::check_members(&config)).await?;
        let (database, boot, identity) = start::open_store(&config).await?;
        let has_volatile_storage = machine::is_in_memory(&config.data_dir);
        if has_volatile_storage {
            tracing::warn!(
                "the data directory is in memory (tmpfs): its data is lost when the machine restarts"
            );
        }

        let level = boot.view.as_ref().map(|view| view.level);
        let store_copied_ms = copied_store::detect(&config.data_dir, identity.node, level);

        // 2. Establish the node's identity, and create the handles that all parts share.
        let registration = Registration {
            id: identity.node,
            name: config.name,
            zone: config.zone,
            weight: config.weight,
            client_address: config.client_advertised,
            peer_address: config.peer_advertised.unwrap_or_else(|| bound_address.to_string()),
        };
        let cluster_clock = Arc::<ClusterClock>::default();
        let view = ViewHandle::with_clock(Some(Arc::clone(&cluster_clock)));
        let alarms = Alarms::default();
        let memory = Memory::new(config.memory_bytes);
        let core = CoreHandle::new(config.shards, memory.clone());

        let admissions = fence::admissions(&config.data_dir, &core, &alarms)?;
        let announced =
            fence::announce_start(&admissions, boot.view.as_deref(), &registration, &alarms);
        start::log_if_slow("recording this start on disk", announced).await;

        let message_threads =
            MessageThreads::spawn(config.shards.all().count()).map_err(StartError::Thread)?;
        let local = LocalNode::new(registration, identity.cluster, view.clone())
            .with_message_runtime(message_threads.handle())
            .with_credentials(config.credentials)
            .with_memory(memory.clone())
            .with_admissions(admissions.clone());

        let peers = Peers::new(local.clone());
        let groups = GroupTable::default();
        let disk = Arc::new(DiskGuard::new(database.path(), config.disk_reserve_bytes));
        let transfers = TransferControl::new(core.clone());
        let transfer_threads = snapshot::threads().map_err(StartError::Thread)?;

        // 3. Build the request path, from the local replicas to the handler for peers.
        let lease = config.settings.lease(Duration::ZERO);
        let disk_stall = config.settings.disk_stall;
        let journal = Journal::new(local.registration().name.clone(), Arc::clone(&cluster_clock));
        journal.hold_entries();
        let journal_sync = JournalSync::open(
            config.data_dir.clone(),
            journal.clone(),
            local.clone(),
            peers.clone(),
        )
        .await?;

        let limiter = Limiter::default();
        let (recoveries, overdue_locks) = Recoveries::new();
        let (home_queries, queued_queries) = tokio::sync::mpsc::channel(HomeQuery::QUEUED_MAX);
        let (rounds, waiting_reads) = tokio::sync::mpsc::unbounded_channel();
        let store = LocalStore {
            clock: Arc::clone(&cluster_clock),
            node: local.id(),
            view: view.clone(),
            groups: groups.clone(),
            core: core.clone(),
            database: database.clone(),
            value_bytes_max: config.value_bytes_max,
            // Late enough that few renewals are wasted, and early enough for a slow round trip.
            renew_within: lease / 3,
            counters: Default::default(),
            hot_keys: HotKeys::default(),
            limiter: limiter.clone(),
            quotas: Default::default(),
            faults: config.faults,
            disk_reads: Default::default(),
            transactions: TransactionQueues::new(memory.pool(Purpose::Transactions).clone()),
            scripts: Scripts::new(memory.pool(Purpose::Transactions)),
            recoveries: recoveries.clone(),
            home_queries,
            rounds,
            event_reads: Default::default(),
            usage_lock: Default::default(),
            hold_budget: Default::default(),
            activity: Default::default(),
            lock_queues: Default::default(),
            scans: Scans::new().map_err(StartError::Thread)?,
            closing: Arc::default(),
        };
        let router = Arc::new(Router::new(local.clone(), store, peers.clone()));

        let seeds = Seeds::new(&config.seeds, &local.registration().peer_address, peers.clone());
        let acceptor = Acceptor::new(local.clone(), database.clone(), core.clone(), seeds.clone());
        let (epochs, epoch_hints) = epoch_channel();
        let reporter = Reporter::new(ReporterParts {
            settings: Arc::new(config.shared_settings),
            has_volatile_storage,
            local: local.clone(),
            peers: peers.clone(),
            core: core.clone(),
            groups: groups.clone(),
            database: database.clone(),
            disk: Arc::clone(&disk),
            alarms: alarms.clone(),
        });

        let snapshot_store = Snapshots::new(database.clone());
        let snapshots = SnapshotSource::new(
            snapshot_store.clone(),
            core.clone(),
            transfer_threads.clone(),
            view.clone(),
            transfers.watch(),
            ChunkFault::new(config.faults.corrupt_chunks()),
        );

        let traffic = Traffic::default();
        let service = PeerHandler {
            local: local.clone(),
            router: Arc::clone(&router),
            acceptor: acceptor.clone(),
            snapshots: snapshots.clone(),
            epochs,
            reporter: reporter.clone(),
            traffic: traffic.clone(),
            journal: journal.clone(),
        };

        // 4. Start the core, and only then accept connections from peers.
        let Started { threads, booted, syncs, synced } = CoreThread {
            config: CoreConfig {
                node: identity.node,
                identity: admissions.provenance(),
                settings: Settings { store_copied_ms, ..config.settings },
                faults: config.faults,
                now: clock::now(),
                unix_ms: clock::wall_ms(),
                clock: Arc::clone(&cluster_clock),
                logger: Some(logging::raft_logger()),
            },
            boot,
            database: database.clone(),
            handle: core.clone(),
            view,
            groups: groups.clone(),
            peers: peers.clone(),
            alarms: alarms.clone(),
            admissions,
            recoveries,
            disk: Arc::clone(&disk),
            transfers: transfers.clone(),
            transfer_threads,
            snapshots: snapshot_store.clone(),
        }
        .spawn()
        .map_err(StartError::Thread)?;
        // Until the core has filled its tables, a member would respond that it has no cluster.
        let _ = booted.await;
        journal_sync.record_start();

        let watchdog = Watchdog {
            core: core.clone(),
            groups: groups.clone(),
            view: local.view().clone(),
            disk: Arc::clone(database.meters()),
            peers: peers.clone(),
            alarms: alarms.clone(),
        };
        let _watchdog = watchdog.spawn().map_err(StartError::Thread)?;

        let socket = listen::listen(socket).map_err(listen_failed)?;
        let listener =
            Listener::start(socket, local.clone(), Arc::new(service)).map_err(listen_failed)?;

        time::wait_for_comparison(&cluster_clock).await;
        journal.release_entries();

        // 5. Start the background tasks.
        let (state, registration) = watch::channel(RegistrationState::default());
        let registrar = Registrar {
            local: local.clone(),
            peers: peers.clone(),
            router: Arc::clone(&router),
            acceptor,
            seeds: seeds.clone(),
            state,
            unreadable: LogOnce::default(),
            rejoins: config.rejoin,
            alarms: alarms.clone(),
        };
        let views = ViewSource {
            seeds: config.seeds.into(),
            local: local.clone(),
            peers: peers.clone(),
            router: Arc::clone(&router),
            core: core.clone(),
        };
        let refresher = ViewRefresher::new(views.clone(), epoch_hints);

        let mut tasks = Tasks::default();
        tasks.spawn(registrar.run());
        tasks.spawn(refresher.run());
        tasks.spawn(watch_disk(
            Arc::clone(&disk),
            database.clone(),
            snapshot_store,
            core.clone(),
            synced.clone(),
        ));
        tasks.spawn(watch_pressure(Arc::clone(&disk), database.clone(), core.clone(), synced));
        tasks.spawn(Arc::clone(&router).recover_locks(overdue_locks));
        tasks.spawn(Arc::clone(&router).query_homes(queued_queries));
        tasks.spawn(Arc::clone(&router).run_rounds(waiting_reads));
        tasks.spawn(run_housekeeping(Arc::clone(&router), reporter.clone(), snapshots));
        if let Some(timeout) = config.stall_timeout {
            tasks.spawn(stalled_exit::exit_if_stalled(reporter.clone(), timeout));
        }
        #[cfg(feature = "faults")]
        if let Some(file) = config.hold_file {
            tasks.spawn(housekeeping::follow_hold(core.clone(), file));
        }

        let observer = Observer {
            journal,
            node: local.id(),
            view: local.view().clone(),
            reporter: reporter.clone(),
            core: core.clone(),
            alarms: alarms.clone(),
            peers: peers.clone(),
            disk: Arc::clone(&disk),
            syncs,
            disk_stall,
        };

        let mut node = Self {
            local,
            peers,
            watches: Watches::new(Arc::clone(&router)),
            limiter,
            admission: Admission::new(&memory),
            traffic,
            journal: journal_sync,
            router,
            views,
            seeds,
            _watchdog,
            _message_threads: message_threads,
            _end: StopOnDrop(core.clone()),
            core,
            groups,
            database,
            disk,
            alarms,
            transfers,
            registration,
            rejoins: config.rejoin,
            reporter,
            listener,
            tasks,
            observing: observer.start(),
            threads,
        };
        node.spawn_periodic_tasks(config.data_dir);
        Ok(node)
    }

    #[must_use]
    pub fn id(&self) -> NodeId {
        self.local.id()
    }

    /// Reclaims the disk space of deleted data.
    pub async fn reclaim_space(&self) {
        let database = self.database.clone();
        let reclaimed = tokio::task::spawn_blocking(move || database.reclaim_all_space());
        // A panic in that task has already aborted the process.
        let _ = reclaimed.await;
    }

    #[must_use]
    pub fn info(&self) -> NodeInfo {
        NodeInfo {
            registration: self.local.registration().clone(),
            cluster: self.local.cluster(),
            registration_state: self.registration.borrow().clone(),
            view_age: self.local.view().age(),
            alarms: self.alarms.list(),
            unreachable: self.peers.unreachable(),
        }
    }

    /// Returns the reason why the cluster rejects this node's registration, if it does.
    #[must_use]
    pub fn registration_rejection(&self) -> Option<String> {
        self.alarms.conditions().remove(&AlarmKind::RegistrationRefused)
    }

    /// Returns cached summaries of the local replicas, at most a second or two out of date.
    #[must_use]
    pub fn summaries(&self) -> Arc<Vec<GroupSummary>> {
        self.reporter.summaries()
    }

    /// Fetches current summaries of the local replicas from the core.
    pub async fn fresh_summaries(&self) -> Vec<GroupSummary> {
        self.core.summaries().await
    }

    /// Returns the address on which the node listens for peers.
    #[must_use]
    pub fn peer_address(&self) -> SocketAddr {
        self.listener.address()
    }

    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    #[must_use]
    pub fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    #[must_use]
    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Returns the recent counts of client requests.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    #[must_use]
    pub fn watches(&self) -> &Watches {
        &self.watches
    }

    #[must_use]
    pub fn view(&self) -> &ViewHandle {
        self.local.view()
    }

    #[must_use]
    pub fn groups(&self) -> &GroupTable {
        &self.groups
    }

    /// Returns the store, for status and metrics.
    #[must_use]
    pub fn database(&self) -> &Database {
        &self.database
    }

    #[must_use]
    pub fn disk(&self) -> &DiskGuard {
        &self.disk
    }

    /// Queries group 0's leader for a newer view. Returns whether the leader responded in time.
    pub async fn refresh_view(&self, timeout: Duration) -> bool {
        self.views.refresh(timeout).await
    }

    /// Returns the nodes that respond at the seed addresses.
    pub async fn nodes_at_seeds(&self) -> BTreeSet<NodeId> {
        self.views.query_seeds().await
    }

    /// Returns a seed that belonged to a cluster when this node last tried to register.
    #[must_use]
    pub fn seed_in_cluster(&self) -> Option<SeedInCluster> {
        self.seeds.last_found()
    }

    pub async fn own_report(&self) -> NodeReport {
        self.reporter.own().await
    }

    /// Returns the handle that sets the limits of snapshot transfers.
    #[must_use]
    pub fn transfers(&self) -> &TransferControl {
        &self.transfers
    }

    /// Returns the core's handle, for events that are not client requests.
    #[must_use]
    pub fn core(&self) -> &CoreHandle {
        &self.core
    }

    /// Bootstraps a cluster from the nodes at these peer addresses.
    ///
    /// # Errors
    /// Nothing was changed, unless the [`InitError`] states otherwise.
    pub async fn init(
        &self,
        initial_nodes: Vec<String>,
        options: BootstrapOptions,
    ) -> Result<BootstrapSummary, InitError> {
        bootstrap::init(&self.local, &self.peers, &self.seeds, initial_nodes, options).await
    }
}
