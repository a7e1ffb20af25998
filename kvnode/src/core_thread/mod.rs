//! The threads that drive the core, one per shard.
//!
//! Each thread drains its queue, runs a turn and executes the turn's effects. All shards share the
//! store, the sync thread and the background threads.

mod background;
mod digests;
mod effects;
mod load;
mod log_repair;
mod prefetch;
mod replies;
mod runner;

use std::sync::Arc;
use std::thread::JoinHandle;

use kvcore::storage::Boot;
use kvcore::{Core, CoreConfig, Event};
use storage::snapshot::Snapshots;
use storage::{Database, DiskGuard, StoreHandle, SyncThread, SyncWatch};
use tokio::sync::{oneshot, watch};

use crate::core_handle::CoreHandle;
use crate::core_handle::groups::{GroupTable, GroupWriter};
use crate::core_handle::recoveries::Recoveries;
use crate::identity::admission::Admissions;
use crate::observability::alarms::Alarms;
use crate::observability::log_once::LogOnce;
use crate::runtime::threads::Threads;
use crate::snapshot::{ReceiverParts, SnapshotReceiver, TransferControl};
use crate::transport::Peers;
use crate::view::ViewHandle;
use background::{Background, WorkerContext};
use effects::Executor;
use load::LoadReport;
use prefetch::Prefetcher;
use replies::Replies;
use runner::Runner;

/// Everything needed to start the core threads.
pub(crate) struct CoreThread {
    pub config: CoreConfig,
    pub boot: Boot,
    pub database: Database,
    pub handle: CoreHandle,
    pub view: ViewHandle,
    pub groups: GroupTable,
    pub recoveries: Recoveries,
    pub peers: Peers,
    pub alarms: Alarms,
    pub admissions: Admissions,
    pub disk: Arc<DiskGuard>,
    pub transfers: TransferControl,
    pub transfer_threads: Threads,
    pub snapshots: Snapshots,
}

/// The running threads.
pub(crate) struct Started {
    pub threads: Vec<JoinHandle<()>>,
    /// Fires after the first turn. By then, the view of an interrupted bootstrap has been
    /// published.
    pub booted: oneshot::Receiver<()>,
    pub syncs: SyncWatch,
    /// Notified after every sync.
    pub synced: watch::Receiver<()>,
}

impl CoreThread {
    /// Starts the core threads, the sync thread and the background threads.
    ///
    /// # Errors
    /// If a thread cannot be spawned, or the accepted view cannot be read.
    pub fn spawn(self) -> std::io::Result<Started> {
        let Self { config, boot, database, handle, view, groups, peers, alarms, .. } = self;
        let Self { disk, transfers, transfer_threads: threads, admissions, snapshots, .. } = self;

        // A node that stopped between accepting a bootstrap and creating its replicas has an
        // accepted view but no current view. Submit the accepted view to the core again, before any
        // message.
        let accepted = match &boot.view {
            Some(_) => None,
            None => database.accepted_view().map_err(std::io::Error::other)?,
        };

        let (synced_sender, synced) = watch::channel(());
        let sync = SyncThread::spawn(database.clone(), handle.shards(), {
            let handle = handle.clone();
            move |sync| {
                handle.deliver_blocking(Event::Synced { sync });
                synced_sender.send_replace(());
            }
        })?;
        let syncs = sync.watch();

        let mut executor = Executor {
            shard: 0,
            view: view.clone(),
            groups: GroupWriter::new(groups.clone()),
            recoveries: self.recoveries,
            background: Arc::new(Background::spawn(WorkerContext {
                node: config.node,
                database: database.clone(),
                snapshots,
                core: handle.clone(),
                groups,
                disk: Arc::clone(&disk),
                corrupt_digest: config.faults.corrupt_digest(),
                stopping: Arc::default(),
                digests: Default::default(),
                build_failures: LogOnce::default(),
            })?),
            prefetcher: Prefetcher::new(database.clone(), handle.clone())?,
            replies: Replies::new(),
            load: Some(LoadReport::new()),
            snapshots: SnapshotReceiver::new(
                ReceiverParts {
                    node: config.node,
                    views: view.clone(),
                    peers: peers.clone(),
                    database: database.clone(),
                    core: handle.clone(),
                    threads,
                    disk,
                },
                transfers.watch(),
            ),
            peers,
            core: handle.clone(),
            sync: Arc::new(sync),
            alarms,
            admissions,
            transfers,
            database: database.clone(),
            outgoing: Default::default(),
            rejected: LogOnce::default(),
        };

        let mut effects = Vec::new();
        let cores = Core::boot_shards(&config, handle.shards(), boot, &mut effects);
        executor.execute(&mut effects, &mut StoreHandle::new(database));
        if let Some(view) = accepted {
            handle.deliver_blocking(Event::AdoptView(view));
        }

        let (booted_sender, booted) = oneshot::channel();
        let mut booted_sender = Some(booted_sender);
        let others = handle.shards().all().skip(1);
        let others: Vec<_> = others.map(|shard| executor.for_another_shard(shard)).collect();
        let shards = handle.shards().all().zip(cores).zip([executor].into_iter().chain(others));
        let spawn = |((shard, core), executor)| {
            Runner { shard, core, executor, booted: booted_sender.take() }.spawn()
        };
        let threads = shards.map(spawn).collect::<Result<_, _>>().inspect_err(|_| handle.stop())?;
        Ok(Started { threads, booted, syncs, synced })
    }
}
