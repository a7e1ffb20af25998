//! One Kvrocks server, reached through the Redis client.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;

use super::{Access, Cluster, ClusterConfig, Processes, System, TIMEOUT, wait};
use crate::redis;
use crate::temp_dir::TempDir;

/// Offset from the benchmark's first port. Redis Cluster uses lower ports.
const PORT_OFFSET: u16 = 250;

impl Cluster {
    /// Starts Kvrocks with its defaults and these arguments.
    pub fn kvrocks(config: &ClusterConfig, arguments: &[&str]) -> Result<Self> {
        let dir = TempDir::create(config.dir.join("kvrocks"))?;
        let processes = start(config, dir.path(), arguments)?;
        let addresses = vec![address(config)];
        let target = redis::Target { masters: addresses.clone(), timeout: TIMEOUT };
        let (access, config) = (Access::Redis(Arc::new(target)), config.clone());
        Ok(Self { system: System::Kvrocks, processes, addresses, access, config, dir })
    }
}

pub(super) fn start(config: &ClusterConfig, dir: &Path, arguments: &[&str]) -> Result<Processes> {
    let mut command = Command::new("kvrocks");
    command
        .args(["--bind", "127.0.0.1", "--port", &(config.port + PORT_OFFSET).to_string(), "--dir"])
        .arg(dir)
        .args(arguments);
    let mut processes = Processes::default();
    processes.start(command, &dir.join("output.log"))?;
    wait("Kvrocks", || redis::execute(&address(config), &[b"PING"]).ok())?;
    Ok(processes)
}

fn address(config: &ClusterConfig) -> String {
    format!("127.0.0.1:{}", config.port + PORT_OFFSET)
}
