//! A test cluster of the containers in `docker-compose.yml` and three spares. The working directory
//! must be the repository root.

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvapi::{Client, ClientOptions, Endpoint};
use rustix::process::Signal;

use super::process::Location;
use super::{Cluster, Node, READY_DEADLINE};
use crate::command::output_of;
use crate::network::Host;

const FILES: [&str; 2] = ["docker-compose.yml", "integration-tests/docker-compose.spares.yml"];
const NODES: usize = 6;
const INITIAL_NODES: usize = 3;
const PEER_PORT: u16 = 7401;
/// Timeout for Docker to start a container.
const START_DEADLINE: Duration = Duration::from_secs(30);

impl Cluster {
    /// Starts the containers, bootstraps the cluster with the `init` service, and waits until every
    /// node is ready.
    pub async fn compose() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringkv-it-").tempdir()?;
        let project = Project(format!("ringkv-it-{}", std::process::id()));
        let mut create = project.command();
        create.env("RINGKV_NODES_PER_MACHINE", NODES.to_string());
        let mut nodes = Vec::new();
        for index in 0..NODES {
            let (name, zone) =
                (format!("n{}", index + 1), format!("z{}", index % INITIAL_NODES + 1));
            let node = Node::new(directory.path(), name, zone, PathBuf::new())?;
            create.env(format!("RINGKV_N{}_PORT", index + 1), node.client_port().to_string());
            nodes.push(node);
        }
        output_of(create.args(["up", "--no-start", "--no-build"]))?;
        for node in &mut nodes {
            let container = project.container(&node.name)?;
            node.data_dir = container.inspect("{{(index .Mounts 0).Source}}")?.into();
            node.location = Location::Container(container);
        }
        let endpoints: Vec<Endpoint> =
            nodes.iter().map(|node| node.client_address().parse()).collect::<Result<_, _>>()?;
        let options = ClientOptions { deadline: READY_DEADLINE, ..Default::default() };
        let init = project.container("init")?;
        let mut cluster = Self {
            nodes,
            partitions: 0,
            client: Client::new(&endpoints, options),
            binary: PathBuf::new(),
            arguments: Vec::new(),
            preload: None,
            credentials: None,
            directory: Some(directory),
            _project: Some(project),
        };
        cluster.nodes[..INITIAL_NODES].iter().try_for_each(Node::start)?;
        output_of(&mut init.start_command())?;
        cluster.nodes[INITIAL_NODES..].iter().try_for_each(Node::start)?;
        cluster.wait_ready().await?;
        cluster.partitions = cluster.status(0).await?.partitions;
        Ok(cluster)
    }
}

/// A Compose project. Dropping it removes its containers, volumes and network.
#[derive(Debug)]
pub(super) struct Project(String);

impl Project {
    fn command(&self) -> Command {
        let is_plugin = output_of(Command::new("docker").args(["compose", "version"])).is_ok();
        let mut command = Command::new(if is_plugin { "docker" } else { "docker-compose" });
        command.args(is_plugin.then_some("compose")).args(["--project-name", &self.0]);
        command.args(FILES.iter().flat_map(|file| ["--file", file]));
        command
    }

    fn container(&self, service: &str) -> anyhow::Result<Container> {
        output_of(self.command().args(["ps", "--all", "--quiet", service])).map(Container)
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        if let Err(error) = output_of(self.command().args(["down", "--volumes", "--timeout", "0"]))
        {
            eprintln!("--- containers are left behind: {error:#}");
        }
    }
}

/// A container ID.
#[derive(Debug)]
pub(super) struct Container(String);

impl Container {
    /// Returns a command that starts the container and attaches to it, forwarding its output and
    /// exit status.
    pub(super) fn start_command(&self) -> Command {
        let mut command = Command::new("docker");
        command.args(["start", "--attach", &self.0]);
        command
    }

    pub(super) fn wait_running(&self) -> anyhow::Result<()> {
        let since = Instant::now();
        while self.inspect("{{.State.Running}}")? != "true" {
            ensure!(since.elapsed() < START_DEADLINE, "a container does not start");
        }
        Ok(())
    }

    /// Sends a signal to the container's node.
    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let signal = signal.as_raw().to_string();
        output_of(Command::new("docker").args(["kill", "--signal", &signal, &self.0])).map(drop)
    }

    /// Returns the container's network host, which changes with each start.
    pub(super) fn host(&self) -> anyhow::Result<Host> {
        let output = self
            .inspect("{{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}")?;
        let (pid, address) = output.split_once(' ').context("a container has no address")?;
        Host::open(&format!("/proc/{pid}/ns/net"), address.parse()?, PEER_PORT)
    }

    fn inspect(&self, format: &str) -> anyhow::Result<String> {
        output_of(Command::new("docker").args(["inspect", "--format", format, &self.0]))
    }
}
