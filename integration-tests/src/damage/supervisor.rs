//! Restarts nodes that fail, as the systemd unit does.

use std::process::ExitStatus;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::testbed::Testbed;
use crate::cluster::{Node, READY_DEADLINE};

/// The exit codes after which systemd does not restart a node.
const FINAL_EXIT_CODES: [i32; 9] = [0, 2, 3, 4, 5, 13, 14, 15, 21];
/// Restarts of one node during a fault. A node that needs more is in a crash loop.
const RESTARTS_MAX: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct Supervisor<'a> {
    testbed: &'a Testbed,
    state: Mutex<State>,
    /// Whether a WAL may be damaged beyond its `SYNCED` mark. That looks like a power failure until
    /// a leader misses an entry, and then the node asks for an empty data directory.
    pub may_lose_last_writes: bool,
}

#[derive(Debug, Default)]
struct State {
    /// The node's name, for each unrequested exit.
    exits: Vec<String>,
    /// Why a node stays down.
    failure: Option<String>,
}

impl<'a> Supervisor<'a> {
    pub fn new(testbed: &'a Testbed) -> Self {
        Self { testbed, state: Mutex::default(), may_lose_last_writes: false }
    }

    /// Restarts nodes while `work` runs.
    pub async fn during<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        tokio::select! {
            result = work => result,
            Err(error) = self.watch() => Err(error),
        }
    }

    /// Stops all nodes cleanly, and starts them again. Do not call it within [`Self::during`].
    pub async fn restart_all(&self) -> anyhow::Result<()> {
        let nodes = self.testbed.running();
        let stops = try_join_all(nodes.iter().map(|node| node.terminate(READY_DEADLINE))).await?;

        for (node, (_, status)) in nodes.iter().zip(stops) {
            if status.success() {
                node.start()?;
            } else {
                self.handle_exit(node, status)?;
            }
        }
        Ok(())
    }

    /// Fails if a node has exited and is not restarted.
    pub fn check(&self) -> anyhow::Result<()> {
        let failure = self.state.lock().failure.clone();
        ensure!(failure.is_none(), "{}", failure.unwrap_or_default());
        Ok(())
    }

    /// Returns the number of unrequested exits of all nodes.
    pub fn exit_count(&self) -> usize {
        self.state.lock().exits.len()
    }

    async fn watch(&self) -> anyhow::Result<!> {
        let mut interval = tokio::time::interval(POLL_INTERVAL);
        loop {
            interval.tick().await;
            for node in self.testbed.running().into_iter().filter(|it| it.check_running().is_err())
            {
                let status = node.wait_exit(READY_DEADLINE).await?;
                self.handle_exit(node, status)?;
            }
        }
    }

    fn handle_exit(&self, node: &Node, status: ExitStatus) -> anyhow::Result<()> {
        let exit = launcher::describe_exit(status);
        self.testbed.note(format!("{} ends with {exit}", node.name))?;

        let mut state = self.state.lock();
        let restarts = state.exits.iter().filter(|name| **name == node.name).count();
        state.exits.push(node.name.clone());

        if self.may_lose_last_writes
            && launcher::log_tail(&node.log_path, 2).contains("or to have lost writes")
        {
            self.testbed.note(format!("{} gets an empty directory, as it asks", node.name))?;
            node.wipe()?;
            return node.start();
        }

        // A signal, such as SIGABRT, is a bug.
        let may_restart = status.code().is_some_and(|code| !FINAL_EXIT_CODES.contains(&code));
        if may_restart && restarts < RESTARTS_MAX {
            return node.start();
        }
        state.failure.get_or_insert(format!("{} stays down after {exit}", node.name));
        Ok(())
    }
}
