//! `kvctl dev`: a cluster of local processes.

use std::path::{Path, PathBuf};
use std::process::Child;

use serde_json::json;
use tokio::time::Instant;

use crate::commands::init::parse_partitions;
use crate::dev::layout::{DevNode, Layout, Manifest, Shape};
use crate::dev::{process, up, wait};
use crate::exit::{Exit, Failure};
use crate::globals::Globals;
use crate::input::whole;
use crate::output::{self, Format, note};

/// Arguments of `dev`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Start a local cluster, or restart the cluster in --dir, and run until Ctrl-C.
    Up(Up),
    /// Start a stopped node in the background.
    Start {
        /// Name of the node.
        name: String,
        #[command(flatten)]
        place: DirArg,
        /// Path to the kvnode binary [default: next to kvctl, then in PATH].
        #[arg(long, value_name = "PATH")]
        kvnode: Option<PathBuf>,
    },
    /// Stop a node.
    Stop {
        /// Name of the node.
        name: String,
        #[command(flatten)]
        place: DirArg,
    },
    /// Start another node, which registers as a spare.
    Add {
        /// Zone of the node [default: assigned round-robin].
        #[arg(long)]
        zone: Option<String>,
        #[command(flatten)]
        place: DirArg,
        /// Path to the kvnode binary [default: next to kvctl, then in PATH].
        #[arg(long, value_name = "PATH")]
        kvnode: Option<PathBuf>,
    },
}

/// Location of the local cluster.
#[derive(Debug, clap::Args)]
struct DirArg {
    /// Directory of the local cluster.
    #[arg(long, default_value = "./ringkv-dev", value_name = "DIR")]
    dir: PathBuf,
}

#[derive(Debug, clap::Args)]
struct Up {
    /// Number of nodes [default: 3].
    #[arg(long, value_parser = whole::<usize>)]
    nodes: Option<usize>,
    /// Number of zones [default: 3].
    #[arg(long, value_parser = whole::<usize>)]
    zones: Option<usize>,
    /// Client port of the first node; each further node adds 10 [default: 7400].
    #[arg(long)]
    port: Option<u16>,
    /// Number of partitions, a power of two [default: 256].
    #[arg(long, value_parser = parse_partitions)]
    partitions: Option<u32>,
    /// Create certificates and an admin token, and require TLS.
    #[arg(long)]
    secure: bool,
    /// Serve the Redis protocol on each node, at its client port plus 2.
    #[arg(long)]
    redis: bool,
    /// If the cluster is created, reject clients until `kvctl restore` or `kvctl mirror` has filled it.
    #[arg(long)]
    filling: bool,
    #[command(flatten)]
    place: DirArg,
    /// Path to the kvnode binary [default: next to kvctl, then in PATH].
    #[arg(long, value_name = "PATH")]
    kvnode: Option<PathBuf>,
    /// Additional arguments for each kvnode; later starts reuse them.
    #[arg(last = true)]
    node_arguments: Vec<String>,
}

pub async fn run(globals: &Globals, args: Args) -> Result<(), Failure> {
    match args.command {
        Command::Up(args) => run_up(globals, args).await,
        Command::Start { name, place, kvnode } => {
            start_node(globals, &name, &place.dir, kvnode.as_deref()).await
        }
        Command::Stop { name, place } => stop_node(name, &place.dir).await,
        Command::Add { zone, place, kvnode } => {
            add_node(globals, zone, &place.dir, kvnode.as_deref()).await
        }
    }
}

async fn start_node(
    globals: &Globals,
    name: &str,
    dir: &Path,
    kvnode: Option<&Path>,
) -> Result<(), Failure> {
    let binary = process::find_binary(kvnode)?;
    let layout = Layout::open(dir)?;
    let manifest = layout.existing_manifest()?;
    let node = manifest.node(name)?;
    let _change = layout.lock_for_change()?;

    if let Some(running) = process::find(&layout, name) {
        let pid = running.pid.as_raw_nonzero().get();
        let soon = Instant::now() + wait::PROBE_TIMEOUT;
        if wait::until_ok(&layout, node, "/livez", soon).await.is_err() {
            let message = format!("{name} is running (pid {pid}) but not responding");
            let hint = format!("run `kvctl dev stop {name}`, then `kvctl dev start {name}`");
            return Err(Failure::new(Exit::Unreachable, message).with_hint(hint));
        }
        note(&format!("{name} is already running, pid {pid}"));
        return print_node(globals.output, &layout, node, u32::try_from(pid).unwrap_or(0));
    }

    let child = process::start(&layout, &manifest, node, &binary).await?;
    let pid = until_alive(&layout, node, child).await?;
    if !wait::until_up(&layout, node).await && process::find(&layout, name).is_none() {
        return Err(process::exited_early(&layout, name, "shortly after startup"));
    }

    print_node(globals.output, &layout, node, pid)
}

async fn stop_node(name: String, dir: &Path) -> Result<(), Failure> {
    let layout = Layout::open(dir)?;
    let nodes = [layout.existing_manifest()?.node(&name)?.clone()];
    let _change = layout.lock_for_change()?;

    if process::find_all(&layout, &nodes).is_empty() {
        note(&format!("{name} is not running"));
        return Ok(());
    }

    wait::stop(&layout, &nodes, std::future::pending()).await;
    match process::find_all(&layout, &nodes).first() {
        None => Ok(()),
        Some(_) => Err(Failure::new(Exit::CheckFailed, format!("{name} did not stop"))),
    }
}

/// Starts a spare node. If it does not come up, the manifest is restored.
async fn add_node(
    globals: &Globals,
    zone: Option<String>,
    dir: &Path,
    kvnode: Option<&Path>,
) -> Result<(), Failure> {
    let binary = process::find_binary(kvnode)?;
    let layout = Layout::open(dir)?;
    let _change = layout.lock_for_change()?;

    let before = layout.existing_manifest()?;
    let mut manifest = before.clone();
    let node = manifest.add(zone, false)?;
    layout.save(&manifest)?;
    if let Some(credentials) = layout.credentials() {
        credentials.set(node.spec()?)?;
    }

    let started = match process::start(&layout, &manifest, &node, &binary).await {
        Ok(child) => until_alive(&layout, &node, child).await,
        Err(failure) => Err(failure),
    };
    let pid = match started {
        Ok(pid) => pid,
        Err(failure) => {
            wait::stop(&layout, std::slice::from_ref(&node), std::future::pending()).await;
            layout.save(&before)?;
            return Err(failure);
        }
    };

    let name = &node.name;
    let outcome = match wait::until_up(&layout, &node).await {
        true => {
            format!("{name} is a spare node; run `kvctl join {name} --now` to add it to the ring")
        }
        false => {
            format!("{name} has not registered with the cluster yet; check `kvctl node ls`")
        }
    };
    note(&outcome);
    print_node(globals.output, &layout, &node, pid)
}

async fn run_up(globals: &Globals, args: Up) -> Result<(), Failure> {
    let binary = process::find_binary(args.kvnode.as_deref())?;
    let mut layout = Layout::create(&args.place.dir)?;
    let _up_lock = layout.lock_for_up()?;

    let manifest = match layout.manifest()? {
        Some(mut manifest) => {
            reject_other_shape(&manifest, &args)?;
            if args.secure && layout.security().is_none() {
                return Err(created_without(&layout, "--secure"));
            }
            if args.redis && !manifest.redis {
                return Err(created_without(&layout, "--redis"));
            }
            if args.filling && !manifest.filling {
                return Err(created_without(&layout, "--filling"));
            }

            if !args.node_arguments.is_empty() {
                manifest.node_arguments = args.node_arguments;
            }
            manifest
        }
        None => {
            let shape = Shape {
                nodes: args.nodes.unwrap_or(3),
                zones: args.zones.unwrap_or(3),
                port: args.port.unwrap_or(7400),
                partitions: args.partitions.unwrap_or(256),
                redis: args.redis,
            };
            let mut manifest = Manifest::new(&shape, args.node_arguments)?;
            manifest.filling = args.filling;
            if args.secure && layout.security().is_none() {
                layout = layout.secure(&manifest)?;
            }
            manifest
        }
    };

    up::run(&layout, &manifest, &binary, globals.output).await
}

fn created_without(layout: &Layout, flag: &str) -> Failure {
    let message = format!("the cluster in {} was created without {flag}", layout.root().display());
    Failure::usage(message).with_hint("use another --dir")
}

/// Rejects flags that differ from those the cluster was created with. They cannot be changed, and
/// probably mean that `--dir` is wrong.
fn reject_other_shape(manifest: &Manifest, args: &Up) -> Result<(), Failure> {
    let initial_nodes = manifest.nodes.iter().filter(|node| node.is_initial).count();
    let difference = |flag, requested: Option<u64>, actual: u64| match requested {
        Some(requested) if requested != actual => Some(format!("{flag} {actual}, not {requested}")),
        Some(_) | None => None,
    };
    let differences = [
        difference("--nodes", args.nodes.map(|nodes| nodes as u64), initial_nodes as u64),
        difference("--zones", args.zones.map(|zones| zones as u64), manifest.zones as u64),
        difference("--port", args.port.map(u64::from), u64::from(manifest.port)),
        difference("--partitions", args.partitions.map(u64::from), u64::from(manifest.partitions)),
    ];
    let differences: Vec<String> = differences.into_iter().flatten().collect();
    if differences.is_empty() {
        return Ok(());
    }
    let place = args.place.dir.display();
    let message = format!("the cluster in {place} was created with {}", differences.join(" and "));
    Err(Failure::usage(message).with_hint("omit these flags, or use another --dir"))
}

/// Waits until a started node responds, and returns its pid. If the process exits first, the error
/// explains why.
async fn until_alive(layout: &Layout, node: &DevNode, mut child: Child) -> Result<u32, Failure> {
    let deadline = Instant::now() + wait::READY_TIMEOUT;
    let pid = child.id();
    let ended = async {
        loop {
            match child.try_wait() {
                Ok(Some(status)) => return launcher::describe_exit(status),
                Ok(None) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
                Err(error) => return error.to_string(),
            }
        }
    };
    tokio::select! {
        how = ended => Err(process::exited_early(layout, &node.name, &how)),
        alive = wait::until_ok(layout, node, "/livez", deadline) => match alive {
            Ok(()) => Ok(pid),
            Err(last_error) => {
                let message =
                    format!("{} is running but not responding; last error: {last_error}", node.name);
                let hint = format!("see {}", layout.log_file(&node.name).display());
                Err(Failure::new(Exit::Unreachable, message).with_hint(hint))
            }
        },
    }
}

fn print_node(format: Format, layout: &Layout, node: &DevNode, pid: u32) -> Result<(), Failure> {
    let name = &node.name;
    let zone = &node.zone;
    let address = node.client_address();
    match format {
        Format::Json => {
            let mut document = json!({
                "name": name,
                "zone": zone,
                "client_address": address,
                "peer_address": node.peer_address(),
                "pid": pid,
            });
            if let Some(address) = node.redis_address() {
                document["redis_address"] = address.into();
            }
            output::json(&document)
        }
        Format::Table => {
            let redis = node.redis_address().map(|it| format!(" redis {it}")).unwrap_or_default();
            output::text(&format!("{name} {zone} {} pid {pid}{redis}\n", layout.url(node)))
        }
    }
}
