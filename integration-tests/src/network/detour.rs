//! A way on which packets are late, out of order and sometimes doubled, for kernels without netem as well.
//!
//! What is forwarded to the device [`ENTRANCE`] goes through `wirefilter`, and arrives on a second device, which has the
//! hardware address of the host's link.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use tempfile::TempDir;

use super::Host;
use crate::command::output_of;
use crate::wait::wait_for;

/// The device at which the detour begins.
pub const ENTRANCE: &str = "entrance";
/// Time for a program to take its device.
const START_DEADLINE: Duration = Duration::from_secs(10);

/// The programs of a detour. Their devices go with them.
#[derive(Debug)]
pub struct Detour {
    programs: Vec<Child>,
    directory: TempDir,
}

impl Detour {
    /// A detour that takes so long, give or take a quarter.
    pub async fn open(host: &Host, delay: Duration) -> anyhow::Result<Self> {
        let mut detour = Self { programs: Vec::new(), directory: tempfile::tempdir()? };
        let hub = detour.directory.path().join("hub").display().to_string();
        detour
            .start(host.command("vde_switch").args(["--hub", "--tap", ENTRANCE, "--sock", &hub]))?;
        when_ready(host, &format!("test -S {hub}/ctl; ip link set {ENTRANCE} up")).await?;
        let ends = format!("{hub}:tap://exit");
        let delay = format!("{}+{}", delay.as_millis(), delay.as_millis() / 4);
        detour
            .start(host.command("wirefilter").args(["-v", &ends, "-d", &delay, "-N", "-D", "1"]))?;
        let exit = "set -- $(ip -brief link show eth0); ip link set exit address $3 up
                    for it in all exit; do echo 0 >/proc/sys/net/ipv4/conf/$it/rp_filter; done";
        when_ready(host, exit).await?;
        Ok(detour)
    }

    fn start(&mut self, command: &mut Command) -> anyhow::Result<()> {
        // Both programs run until their input ends.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        self.programs.push(command.spawn().with_context(|| format!("cannot start {command:?}"))?);
        Ok(())
    }
}

impl Drop for Detour {
    fn drop(&mut self) {
        for program in &mut self.programs {
            // Both fail only for a process that is gone.
            let _ = program.kill();
            let _ = program.wait();
        }
    }
}

async fn when_ready(host: &Host, script: &str) -> anyhow::Result<String> {
    wait_for("a device of the detour", START_DEADLINE, async || {
        output_of(host.command("sh").args(["-ec", script])).map_err(|error| error.to_string())
    })
    .await
}
