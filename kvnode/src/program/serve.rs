//! Runs a node: startup, serving until a signal arrives, and graceful shutdown.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvcore::{Event, GroupId};
use placement::NodeId;
use storage::DataDirectory;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use super::failure::Failure;
use super::resources::log_sizing;
use super::{AfterStop, TestHooks};
use crate::config::{Config, HostPort, Machine};
use crate::control::registration::RegistrationState;
use crate::frontend::state::Frontend;
use crate::http::{App, AuditLog, HttpSecurity, HttpServer, serve};
use crate::node::service::NodeService;
use crate::node::{Departure, Node, NodeConfig, StartError, move_store, set_store_aside};
use crate::observability::metrics::{Metrics, UPKEEP_INTERVAL};
use crate::redis::{self, RedisServer};
use crate::runtime::listen;
use crate::tls::{Credentials, CredentialsError};

/// Maximum duration of a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_millis(9500);
/// The final flush is abandoned this long after the signal.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval for checking whether the clock has reached the certificate's validity.
const CLOCK_POLL: Duration = Duration::from_secs(1);

/// How a node gives up its store before it restarts with a new identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reset {
    Discard,
    SetAside,
    /// Sets aside the intact store of this evicted node.
    SetAsideEvicted(NodeId),
}

pub(super) async fn serve_until_stopped(
    config: &Config,
    machine: &Machine,
    hooks: TestHooks,
    held: &OnceLock<DataDirectory>,
) -> Result<AfterStop, Failure> {
    let signal_error =
        |source| Failure::Runtime { context: "cannot install signal handlers", source };
    let mut terminate = signal(SignalKind::terminate()).map_err(signal_error)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(signal_error)?;
    // SIGHUP reloads the credentials. It must not end a node that has none, or that is still starting.
    let _hangups = signal(SignalKind::hangup()).map_err(signal_error)?;
    let metrics = Arc::new(Metrics::install().unwrap_or_default());
    let credentials = tokio::select! {
        credentials = load_credentials(config) => credentials?,
        name = next_signal(&mut terminate, &mut interrupt) => {
            tracing::info!("stopping during startup: {name}");
            return Ok(AfterStop::Exit);
        }
    };

    tracing::info!(
        node = %config.name,
        zone = %config.zone,
        version = %env!("CARGO_PKG_VERSION"),
        data_dir = %config.data_dir.display(),
        "starting"
    );
    log_sizing(config, machine);
    let socket = bind(config.client_addr)?;
    let bound_address = socket.1.local_addr().unwrap_or(config.client_addr);
    let redis_socket = config.redis_addr.map(bind).transpose()?;

    let data_dir = DataDirectory::open(&config.data_dir).map_err(StartError::Storage)?;
    data_dir.watch().map_err(StartError::Thread)?;
    let _ = held.set(data_dir.clone());
    let audit = config.audit_file.as_ref().map(|file| AuditLog::open(data_dir.resolve(file)));
    let audit = audit.transpose().map_err(|source| Failure::Runtime {
        context: "cannot write to the audit log (--audit-file)",
        source,
    })?;

    let node_config = node_config(config, data_dir, bound_address, credentials.clone(), hooks);
    // Startup may take long, because the store waits while its disk is full, or while it is corrupt.
    let node = tokio::select! {
        node = Node::start_or_replace(node_config.clone()) => Arc::new(node?),
        name = next_signal(&mut terminate, &mut interrupt) => {
            tracing::info!("stopping during startup: {name}");
            return Ok(AfterStop::Exit);
        }
    };

    let listener = listen(socket)?;
    let redis_listener = redis_socket.map(listen).transpose()?;
    let redis_address = redis_listener.as_ref().and_then(|it| it.local_addr().ok());
    let (stop, stopping) = watch::channel(false);
    let service = Arc::new(NodeService::new(Arc::clone(&node)));
    let limits = config.http_limits();
    let frontend = Frontend::new(service.clone(), limits, Arc::clone(&metrics), stopping.clone());
    let frontend = frontend.with_memory(node.core().memory().clone());
    let frontend = frontend.with_admission(node.admission().clone());
    let frontend = frontend.with_activity(Arc::clone(&node.router().store().activity));
    let frontend = Arc::new(frontend.with_credentials(credentials));
    let allowed_origins =
        config.allow_origin.iter().map(|origin| origin.as_str().to_owned()).collect();
    let security = HttpSecurity { host_names: config.all_host_names(), allowed_origins, audit };
    let app = Arc::new(App::new(Arc::clone(&frontend), service).with_security(security));
    let redis_server = redis_listener.map(|listener| {
        let server = RedisServer::new(frontend, node.clone(), config.redis_options());
        tokio::spawn(redis::serve(listener, server, stopping.clone()))
    });
    let server = tokio::spawn(serve(listener, HttpServer::new(app), stopping));
    let traffic = tokio::spawn(node.traffic().clone().run(Arc::clone(&metrics)));
    let upkeep = tokio::spawn(run_metrics_upkeep(metrics));
    log_started(&node, bound_address, redis_address);

    let mut reset = None;
    tokio::select! {
        name = next_signal(&mut terminate, &mut interrupt) => {
            tracing::info!("stopping: {name}");
            node.record_stop(name);
        }
        fenced = node.fenced() => {
            stop.send_replace(true);
            tracing::error!("stopping: {}", fenced.reason);
            node.record_fence(&fenced).await;
            return Err(Failure::Fenced(Box::new(fenced), config.data_dir.clone()));
        }
        () = node.needs_new_store(&node_config) => {
            node.record_stop("its store is corrupt");
            reset = Some(Reset::SetAside);
        }
        departure = node.departed() => match departure {
            Departure::StartAfresh => {
                tracing::warn!("restarting as a new node: the cluster no longer needs this node's data");
                reset = Some(Reset::Discard);
            }
            Departure::SetAside(former) => {
                tracing::warn!("restarting as a new node, to replace a member that is down; the old store is kept until all partitions are healthy");
                reset = Some(Reset::SetAsideEvicted(former));
            }
            Departure::Exit => tokio::select! {
                () = prepare_to_leave(&node) => {}
                name = next_signal(&mut terminate, &mut interrupt) => {
                    tracing::info!("stopping before all disk space was reclaimed: {name}");
                }
            },
        },
    }
    let flush_deadline = Instant::now() + FLUSH_TIMEOUT;
    let graceful_shutdown = async {
        // Transfer leaderships while open requests drain, since both take time.
        stop.send_replace(true);
        node.core().deliver_now(Event::HandOver);
        // A panic in the server would already have aborted the process.
        let _ = server.await;
        if let Some(redis_server) = redis_server {
            let _ = redis_server.await;
        }
        traffic.abort();
        upkeep.abort();
        match Arc::into_inner(node) {
            Some(node) => node.stop_and_flush(flush_deadline).await,
            None => {
                tracing::error!(
                    "a request outlived its connection; skipping the graceful shutdown"
                );
                true
            }
        }
    };
    tokio::select! {
        result = tokio::time::timeout(STOP_TIMEOUT, graceful_shutdown) => {
            if result != Ok(true) {
                return Err(Failure::ShutdownTimeout);
            }
        }
        name = next_signal(&mut terminate, &mut interrupt) => {
            tracing::warn!("stopping immediately: second {name}");
            reset = None;
        }
    }

    if let Some(reset) = reset {
        reset_store(reset, &node_config).await?;
    }
    tracing::info!("stopped");
    Ok(if reset.is_some() { AfterStop::Restart } else { AfterStop::Exit })
}

async fn reset_store(reset: Reset, config: &NodeConfig) -> Result<(), Failure> {
    config.data_dir.exit_if_moved();
    match reset {
        Reset::Discard => storage::discard_directory(&config.data_dir).map_err(|source| {
            Failure::Runtime { context: "cannot discard the data directory", source }
        }),
        Reset::SetAsideEvicted(former) => {
            move_store(config, former).map_err(|error| StartError::Storage(error).into())
        }
        Reset::SetAside => {
            if let Err(obstacle) = set_store_aside(config).await {
                tracing::error!(
                    "this node keeps its store after all: {}",
                    storage::chain(&obstacle)
                );
            }
            Ok(())
        }
    }
}

/// Logs that the node has left its cluster, and reclaims its disk space.
async fn prepare_to_leave(node: &Node) {
    tracing::info!(
        "stopping: this node has left its cluster; to add it again, start it with a new, empty data \
         directory and run `kvctl join`"
    );
    node.record_stop("it has left the cluster");
    warn_about_remaining_replicas(node);
    node.reclaim_space().await;
}

/// Binds an address without listening, so that no other process takes it while the node starts.
fn bind(address: SocketAddr) -> Result<(SocketAddr, TcpSocket), Failure> {
    let bound = listen::bind(address).map(|socket| (address, socket));
    bound.map_err(|source| Failure::Listen { address, source })
}

/// Starts listening on a bound socket.
fn listen((address, socket): (SocketAddr, TcpSocket)) -> Result<TcpListener, Failure> {
    listen::listen(socket).map_err(|source| Failure::Listen { address, source })
}

fn log_started(node: &Node, client_address: SocketAddr, redis_address: Option<SocketAddr>) {
    if let Some(cause) = storage::slow_checksum_cause() {
        tracing::warn!("checksums may be slow: {cause}");
    }
    let epoch = node.view().load().map(|view| view.epoch().get());
    let replicas = replicas(node);
    let peer_address = node.peer_address();
    let redis_address = redis_address.map(tracing::field::display);
    tracing::info!(epoch, %client_address, %peer_address, redis_address, replicas, "started");
}

fn replicas(node: &Node) -> usize {
    let is_partition = |it: &(GroupId, _, _)| it.0.partition().is_some();
    node.groups().load().local().filter(is_partition).count()
}

/// Logs an error if a drained node still has replicas. That happens only if the node learned of the
/// drain from another node's later disk snapshot.
fn warn_about_remaining_replicas(node: &Node) {
    let is_drained =
        node.info().registration_state == RegistrationState::Departed { is_lost: false };
    if let count @ 1.. = replicas(node)
        && is_drained
    {
        tracing::error!(
            "this node still holds {count} replicas, which may have writes that the cluster lacks. If the cluster \
             was restored from disk snapshots, keep this data directory and save them with `kvnode backup --partial`"
        );
    }
}

/// Loads the credentials. Waits while the certificate is not valid yet, because a machine can boot with
/// a clock that is behind.
async fn load_credentials(config: &Config) -> Result<Option<Credentials>, CredentialsError> {
    let Some(directory) = &config.credentials else { return Ok(None) };
    let load = || Credentials::load(directory.clone(), config.name.clone(), config.tls_optional);

    let mut loaded = load();
    if let Err(error @ CredentialsError::NotValidYet { .. }) = &loaded {
        tracing::warn!("waiting for the clock: {error}");
    }
    while let Err(CredentialsError::NotValidYet { .. }) = loaded {
        tokio::time::sleep(CLOCK_POLL).await;
        loaded = load();
    }
    loaded.map(Some)
}

fn node_config(
    config: &Config,
    data_dir: DataDirectory,
    bound_address: SocketAddr,
    credentials: Option<Credentials>,
    hooks: TestHooks,
) -> NodeConfig {
    let text = |address: &HostPort| address.as_str().to_owned();
    let advertised = config.advertise_client_addr.as_ref().map(text);

    NodeConfig {
        name: config.name.clone(),
        zone: config.zone.clone(),
        weight: config.weight,
        data_dir,
        peer_listen: config.peer_addr,
        peer_advertised: config.advertise_peer_addr.as_ref().map(text),
        client_advertised: advertised.unwrap_or_else(|| bound_address.to_string()),
        seeds: config.seeds.iter().map(text).collect(),
        rejoin: config.rejoin,
        value_bytes_max: config.value_bytes_max.get(),
        shared_settings: config.shared_settings(),
        memory_bytes: config.memory_bytes.get(),
        disk_reserve_bytes: config.disk_reserve_bytes.get() as u64,
        stall_timeout: Some(config.stall_timeout).filter(|it| !it.is_zero()),
        storage: config.storage_settings(),
        settings: config.core_settings(),
        shards: config.core_shards(),
        credentials,
        faults: hooks.faults,
        #[cfg(feature = "faults")]
        hold_file: hooks.hold_file,
    }
}

async fn next_signal(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}

async fn run_metrics_upkeep(metrics: Arc<Metrics>) {
    let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        metrics.upkeep();
    }
}
