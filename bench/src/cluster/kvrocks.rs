//! One Kvrocks server, reached through the Redis client.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::Result;

use super::{Access, Cluster, Place, Processes, System, TIMEOUT, wait};
use crate::folder::Folder;
use crate::redis;

/// Offset from the benchmark's first port. Redis Cluster uses lower ports.
const PORT_OFFSET: u16 = 250;

impl Cluster {
    /// Starts Kvrocks with its defaults and these arguments.
    pub fn kvrocks(place: &Place, arguments: &[&str]) -> Result<Self> {
        let folder = Folder::create(place.folder.join("kvrocks"))?;
        let processes = start(place, folder.path(), arguments)?;
        let addresses = vec![address(place)];
        let target = redis::Target { masters: addresses.clone(), timeout: TIMEOUT };
        let (access, place) = (Access::Redis(Arc::new(target)), place.clone());
        Ok(Self { system: System::Kvrocks, processes, addresses, access, place, folder })
    }
}

pub(super) fn start(place: &Place, folder: &Path, arguments: &[&str]) -> Result<Processes> {
    let mut command = Command::new("kvrocks");
    command
        .args(["--bind", "127.0.0.1", "--port", &(place.port + PORT_OFFSET).to_string(), "--dir"])
        .arg(folder)
        .args(arguments);
    let mut processes = Processes::default();
    processes.start(command, &folder.join("output.log"))?;
    wait("Kvrocks", || redis::execute(&address(place), &[b"PING"]).ok())?;
    Ok(processes)
}

fn address(place: &Place) -> String {
    format!("127.0.0.1:{}", place.port + PORT_OFFSET)
}
