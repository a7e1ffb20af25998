//! Starts nginx and HAProxy, with the configurations in `deploy/` or with others.

use std::path::{Path, PathBuf};

use anyhow::Context;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::cluster::READY_DEADLINE;
use crate::wait::wait_for;

pub const NGINX: &str = include_str!("../../deploy/nginx.conf");
pub const HAPROXY: &str = include_str!("../../deploy/haproxy.cfg");
pub const HAPROXY_HTTP: &str = include_str!("../../deploy/haproxy-http.cfg");
pub const HAPROXY_REDIS: &str = include_str!("../../deploy/haproxy-redis.cfg");

/// Replaces the addresses of a configuration's three nodes, and the address of the proxy.
pub fn with_addresses(text: &str, nodes: &[String], proxy: &str) -> String {
    let text = text.replace("10.0.0.9:7400", proxy);
    let nodes = (1..).zip(nodes);
    nodes.fold(text, |text, (number, node)| text.replace(&format!("10.0.0.{number}:7400"), node))
}

/// Returns a command for a proxy binary that `scripts/proxies` has unpacked.
fn proxy_command(name: &str) -> Command {
    let root = std::env::var_os("PROXIES").map_or(PathBuf::from("/"), PathBuf::from);
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let libraries = format!("{}:{}", libraries.display(), root.join("usr/lib").display());
    let mut command = Command::new(root.join("usr/sbin").join(name));
    command.env("LD_LIBRARY_PATH", libraries).kill_on_drop(true);
    command
}

/// Starts nginx with this content of its `http` block.
pub fn nginx(http: &str, directory: &Path) -> anyhow::Result<Child> {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"))
        .concat();
    let main = "daemon off; master_process off; pid pid; events {}";
    let file = directory.join("nginx.conf");
    std::fs::write(&file, format!("{main} http {{ access_log off; {paths}\n{http} }}"))?;
    let mut command = proxy_command("nginx");
    command.args(["-e", "stderr", "-p"]).arg(directory).arg("-c").arg(file);
    command.spawn().context("cannot start nginx; see scripts/proxies")
}

/// Starts HAProxy with this configuration.
pub fn haproxy(text: &str, directory: &Path) -> anyhow::Result<Child> {
    let (_, file) = tempfile::NamedTempFile::new_in(directory)?.keep()?;
    std::fs::write(&file, text)?;
    let mut command = proxy_command("haproxy");
    command.args(["-q", "-db", "-f"]).arg(file);
    command.spawn().context("cannot start HAProxy; see scripts/proxies")
}

/// Waits until a proxy accepts connections.
pub async fn wait_listening(address: &str) -> anyhow::Result<()> {
    let connect = async || TcpStream::connect(address).await.map_err(|error| error.to_string());
    wait_for("the proxy", READY_DEADLINE, connect).await.map(drop)
}
