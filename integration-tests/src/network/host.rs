//! A network namespace with one interface, `eth0`. It belongs to a container, or is created for a
//! process.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{self, Command};
use std::sync::Arc;

use anyhow::Context;

use crate::command::output_of;

/// A node's network namespace and address. The namespace exists as long as any clone of this value
/// does.
#[derive(Clone, Debug)]
pub struct Host {
    /// The address of `eth0`.
    pub address: Ipv4Addr,
    /// The port that other nodes dial.
    pub peer_port: u16,
    namespace: Arc<File>,
}

impl Host {
    /// Creates a host on the switch of `scripts/own-network`. The address is derived from the
    /// reserved port, so it is unique.
    pub fn create(peer_port: u16) -> anyhow::Result<Self> {
        let [high, low] = peer_port.to_be_bytes();
        let (name, address) = (format!("host{peer_port}"), Ipv4Addr::new(10, 74, high, low));
        output_of(Command::new("sh").arg("-ec").arg(format!(
            "ip netns add {name}
             ip link add {name} type veth peer name eth0 netns {name}
             ip link set {name} master switch up
             ip -n {name} address add {address}/16 dev eth0
             ip -n {name} link set eth0 up
             ip -n {name} link set lo up"
        )))?;
        let host = Self::open(&format!("/run/netns/{name}"), address, peer_port)?;
        output_of(Command::new("ip").args(["netns", "delete", &name]))?;
        Ok(host)
    }

    /// Opens the host whose namespace file is at `namespace`.
    pub fn open(namespace: &str, address: Ipv4Addr, peer_port: u16) -> anyhow::Result<Self> {
        let file = File::open(namespace).with_context(|| format!("cannot open {namespace}"))?;
        Ok(Self { address, peer_port, namespace: Arc::new(file) })
    }

    /// Returns a command that runs in the namespace.
    pub fn command(&self, binary: impl AsRef<Path>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/fd/{}", process::id(), self.namespace.as_raw_fd()));
        command.arg(binary.as_ref());
        command
    }

    /// Runs nftables commands in the namespace.
    pub(super) fn nft(&self, commands: &str) -> anyhow::Result<String> {
        output_of(self.command("nft").arg(commands))
    }
}
