//! `dev up`: starts or restarts a local cluster, bootstraps it, and supervises it until
//! interrupted.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use comfy_table::Cell;
use kvadmin::capacity;
use kvapi::{Client, ClientError, ClientOptions, Endpoint, InitRequest, ProblemCode};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::layout::{DevNode, Layout, Manifest};
use super::{process, wait};
use crate::exit::{Exit, Failure};
use crate::interrupts::Interrupts;
use crate::output::{self, Format, note, shell_word};

/// Interval between checks for exited children.
const REAP_INTERVAL: Duration = Duration::from_millis(100);

/// A child process that has exited.
struct Exited {
    name: String,
    pid: u32,
    how: String,
    /// Whether it exited with status 0. During startup, that means that the node was removed from
    /// the cluster.
    has_left: bool,
}

/// Names of the nodes that exited because they were removed from the cluster.
type DepartedNodes = Mutex<BTreeSet<String>>;

fn has_left(left: &DepartedNodes, node: &DevNode) -> bool {
    left.lock().contains(&node.name)
}

/// Runs the cluster in a directory until interrupted. Stops all nodes before it returns, also on
/// failure.
pub async fn run(
    layout: &Layout,
    manifest: &Manifest,
    binary: &Path,
    format: Format,
) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let (report, mut ended) = mpsc::channel(manifest.nodes.len().max(1));
    let left = DepartedNodes::default();
    let ready = tokio::select! {
        // Ctrl-C also reaches a node that has not left this process group yet. That is no failure.
        biased;
        () = interrupts.next() => Err(Failure::new(Exit::Ok, "")),
        failure = first_failure(layout, manifest, &mut ended, &left) => Err(failure),
        ready = bring_up(layout, manifest, binary, &report, &left) => ready,
    };
    let ready = ready.and_then(|()| announce(layout, manifest, format));
    if ready.is_ok() {
        watch(layout, &mut interrupts, &mut ended).await;
        note("stopping all nodes");
    }
    wait::stop_all(layout, manifest, interrupts.next()).await;
    ready
}

async fn bring_up(
    layout: &Layout,
    manifest: &Manifest,
    binary: &Path,
    report: &mpsc::Sender<Exited>,
    left: &DepartedNodes,
) -> Result<(), Failure> {
    let started = Instant::now();
    start_nodes(layout, manifest, binary, report).await?;

    let deadline = started + wait::ready_timeout(manifest.nodes.len());
    let has_left = |node: &DevNode| has_left(left, node);
    wait::until_all_ok(layout, &manifest.nodes, "/livez", deadline, has_left).await?;
    check_processes(layout, manifest, left).await?;

    // Save the manifest only once the nodes are alive, so that a failed first start does not fix
    // the directory's ports and sizes, and invalid arguments are not reused.
    save(layout, manifest)?;

    bootstrap_if_needed(layout, manifest, deadline, left).await?;
    wait::until_all_ok(layout, &manifest.nodes, "/readyz", deadline, has_left).await?;
    check_processes(layout, manifest, left).await?;

    note(&format!(
        "ready after {:.1} s; press Ctrl-C to stop all nodes",
        started.elapsed().as_secs_f64()
    ));
    Ok(())
}

/// Saves a new cluster's manifest, or the node arguments of an existing one, which may have grown.
fn save(layout: &Layout, manifest: &Manifest) -> Result<(), Failure> {
    let _change = layout.lock_for_change()?;

    let mut newest = layout.manifest()?.unwrap_or_else(|| manifest.clone());
    newest.node_arguments.clone_from(&manifest.node_arguments);
    layout.save(&newest)
}

/// Starts the nodes that are not running yet. `report` receives their exits.
async fn start_nodes(
    layout: &Layout,
    manifest: &Manifest,
    binary: &Path,
    report: &mpsc::Sender<Exited>,
) -> Result<(), Failure> {
    let _change = layout.lock_for_change()?;

    for node in &manifest.nodes {
        if let Some(running) = process::find(layout, &node.name) {
            note(&format!(
                "{} is already running, pid {}",
                node.name,
                running.pid.as_raw_nonzero()
            ));
            continue;
        }

        let child = process::start(layout, manifest, node, binary).await?;
        tokio::spawn(reap(node.name.clone(), child, report.clone()));
    }
    Ok(())
}

/// Checks that every node's process is running, because another process that took its port may have
/// responded to the probe.
async fn check_processes(
    layout: &Layout,
    manifest: &Manifest,
    left: &DepartedNodes,
) -> Result<(), Failure> {
    let is_missing =
        |node: &&DevNode| process::find(layout, &node.name).is_none() && !has_left(left, node);
    if manifest.nodes.iter().any(|node| is_missing(&node)) {
        // Give `reap` time to report a node that has just left the cluster.
        tokio::time::sleep(2 * REAP_INTERVAL).await;
    }
    match manifest.nodes.iter().find(is_missing) {
        Some(node) => {
            Err(process::exited_early(layout, &node.name, "another process is using its port"))
        }
        None => Ok(()),
    }
}

/// Bootstraps the cluster, unless an initial node already belongs to a cluster from an earlier run.
async fn bootstrap_if_needed(
    layout: &Layout,
    manifest: &Manifest,
    deadline: Instant,
    left: &DepartedNodes,
) -> Result<(), Failure> {
    let initial_nodes: Vec<&DevNode> =
        manifest.nodes.iter().filter(|node| node.is_initial).collect();
    if initial_nodes.iter().any(|node| has_left(left, node)) {
        return Ok(());
    }

    let endpoints: Vec<Endpoint> = initial_nodes
        .iter()
        .map(|node| node.client_address().parse())
        .collect::<Result<_, _>>()
        .map_err(|error| Failure::usage(format!("{error}")))?;
    let time_left = deadline.saturating_duration_since(Instant::now());
    let security = layout.security().cloned();
    let options = ClientOptions { deadline: time_left, security, ..ClientOptions::default() };
    let client = Client::new(&endpoints, options);

    for node in &initial_nodes {
        if client.node_info(&node.client_address()).await?.cluster_id.is_some() {
            return Ok(());
        }
    }

    let mut request = InitRequest::new(manifest.initial_peer_addresses());
    request.partitions = manifest.partitions;
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    request.election_timeout_ms = manifest.election_timeout_ms(cpus);
    if let Some(timeout_ms) = request.election_timeout_ms {
        let nodes = initial_nodes.len();
        let seconds = timeout_ms as f64 / 1000.0;
        note(&format!(
            "using an election timeout of {seconds} s, because {nodes} nodes share {cpus} CPUs"
        ));
    }

    let initialised = match manifest.filling {
        true => client.init_filling(&request).await,
        false => client.init(&request).await,
    };
    match initialised {
        Ok(response) => {
            note(&format!("initialised cluster {}, epoch {}", response.cluster_id, response.epoch));
            if capacity::is_crowded(manifest.partitions, initial_nodes.len()) {
                let suits = capacity::describe(manifest.partitions);
                note(&format!("note: {suits}; use --partitions for a larger cluster"));
            }
            Ok(())
        }
        Err(ClientError::Problem(problem)) if problem.code == ProblemCode::AlreadyInitialised => {
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Polls until a child exits, without blocking a thread, and reports the exit.
async fn reap(name: String, mut child: std::process::Child, report: mpsc::Sender<Exited>) {
    let pid = child.id();
    let (how, has_left) = loop {
        match child.try_wait() {
            Ok(Some(status)) => break (launcher::describe_exit(status), status.success()),
            Ok(None) => tokio::time::sleep(REAP_INTERVAL).await,
            Err(error) => break (error.to_string(), false),
        }
    };
    // The receiver is no longer read once all nodes are being stopped.
    let _ = report.send(Exited { name, pid, how, has_left }).await;
}

/// Waits for the first child that fails. Nodes that were removed from the cluster are recorded, and
/// startup continues without them, unless no node is left.
async fn first_failure(
    layout: &Layout,
    manifest: &Manifest,
    ended: &mut mpsc::Receiver<Exited>,
    left: &DepartedNodes,
) -> Failure {
    while let Some(end) = ended.recv().await {
        if !end.has_left {
            return process::exited_early(layout, &end.name, &end.how);
        }
        note(&format!(
            "{} shut down; see its log for the reason: {}",
            end.name,
            layout.log_file(&end.name).display()
        ));
        left.lock().insert(end.name);

        if manifest.nodes.iter().all(|node| has_left(left, node)) {
            return Failure::new(Exit::CheckFailed, "all nodes have shut down");
        }
    }
    std::future::pending().await
}

async fn watch(layout: &Layout, interrupts: &mut Interrupts, ended: &mut mpsc::Receiver<Exited>) {
    loop {
        tokio::select! {
            () = interrupts.next() => return,
            // Exit status 0 does not imply removal here: a node stopped on purpose has it too.
            Some(Exited { name, pid, how, .. }) = ended.recv() => {
                let advice = process::advice_after_exit(layout, &name);
                note(&format!("{name} (pid {pid}) exited ({how}); {advice}"));
            }
        }
    }
}

fn announce(layout: &Layout, manifest: &Manifest, format: Format) -> Result<(), Failure> {
    let pid_of = |node: &DevNode| {
        process::find(layout, &node.name).map(|running| running.pid.as_raw_nonzero().get())
    };

    if format == Format::Json {
        let nodes = manifest.nodes.iter().map(|node| {
            let mut document = json!({
                "name": node.name,
                "zone": node.zone,
                "client_address": node.client_address(),
                "peer_address": node.peer_address(),
                "pid": pid_of(node),
            });
            if let Some(address) = node.redis_address() {
                document["redis_address"] = address.into();
            }
            document
        });
        return output::json(&json!({ "dir": layout.root(), "nodes": nodes.collect::<Vec<_>>() }));
    }

    let rows = manifest.nodes.iter().map(|node| {
        let mut row = vec![
            Cell::new(&node.name),
            Cell::new(&node.zone),
            Cell::new(layout.url(node)),
            Cell::new(node.peer_address()),
            Cell::new(pid_of(node).map_or("-".to_owned(), |pid| pid.to_string())),
        ];
        row.extend(node.redis_address().map(Cell::new));
        row
    });
    let mut columns = vec!["node", "zone", "client", "peer", "pid"];
    columns.extend(manifest.redis.then_some("redis"));
    output::text(&output::whole_table(&columns, rows.collect()))?;

    let initial_nodes = manifest.nodes.iter().filter(|node| node.is_initial);
    let endpoints: Vec<String> = initial_nodes.map(|node| layout.url(node)).collect();
    let variable = match layout.credentials() {
        Some(credentials) => format!("KVCTL_CREDENTIALS={}", shell_word(credentials.root())),
        None => format!("KVCTL_ENDPOINTS={}", endpoints.join(",")),
    };
    output::text(&format!("\nFor kvctl in another terminal:\n  export {variable}\n"))?;

    let Some(credentials) = layout.credentials() else { return Ok(()) };
    output::text(&format!(
        "\nFor curl:\n  curl --cacert {root}/ca.crt -H \"Authorization: Bearer $(cat {root}/admin.token)\" \\\n    {}/v1/ring\n",
        endpoints[0],
        root = shell_word(credentials.root()),
    ))
}
