//! A link that delays, reorders and sometimes duplicates packets. It does not need netem in the
//! kernel.
//!
//! Packets that are forwarded to the device [`ENTRANCE`] pass through `wirefilter`. They arrive on
//! a second device, which has the MAC address of the host's interface.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;

use super::Host;
use crate::command::output_of;
use crate::wait::wait_for;

/// The device at which packets enter the link.
pub const ENTRANCE: &str = "entrance";
/// Timeout for a helper process to create its device.
const START_DEADLINE: Duration = Duration::from_secs(10);

/// The helper processes of one link. Their devices disappear when they exit.
#[derive(Debug)]
pub struct DelayLink {
    processes: Vec<Child>,
    directory: TempDir,
}

impl DelayLink {
    /// Creates a link that delays packets by `delay`, plus or minus 25%.
    pub async fn open(host: &Host, delay: Duration) -> anyhow::Result<Self> {
        let mut link = Self { processes: Vec::new(), directory: tempfile::tempdir()? };
        let hub = link.directory.path().join("hub").display().to_string();
        link.start(host.command("vde_switch").args(["--hub", "--tap", ENTRANCE, "--sock", &hub]))?;
        when_ready(host, &format!("test -S {hub}/ctl; ip link set {ENTRANCE} up")).await?;
        let ends = format!("{hub}:tap://exit");
        let delay = format!("{}+{}", delay.as_millis(), delay.as_millis() / 4);
        link.start(host.command("wirefilter").args(["-v", &ends, "-d", &delay, "-N", "-D", "1"]))?;
        let exit = "set -- $(ip -brief link show eth0); ip link set exit address $3 up
                    for it in all exit; do echo 0 >/proc/sys/net/ipv4/conf/$it/rp_filter; done";
        when_ready(host, exit).await?;
        Ok(link)
    }

    fn start(&mut self, command: &mut Command) -> anyhow::Result<()> {
        // Both helpers run until their stdin is closed.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        self.processes.push(command.spawn().with_context(|| format!("cannot start {command:?}"))?);
        Ok(())
    }
}

impl Drop for DelayLink {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // Both calls fail only if the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

async fn when_ready(host: &Host, script: &str) -> anyhow::Result<String> {
    wait_for("a device of the delay link", START_DEADLINE, async || {
        output_of(host.command("sh").args(["-ec", script])).map_err(|error| error.to_string())
    })
    .await
}
