//! The tasks that run for as long as the node.

use std::sync::Arc;

use storage::DataDirectory;
use tokio::task::AbortHandle;

use super::Node;
use super::credentials::maintain_credentials;
use super::housekeeping::{await_readiness, share_rate_limits, tick_admission};
use super::quotas::{UsageMonitor, follow_quotas};
use crate::control::eviction::Evictor;
use crate::control::set_aside::SetAsideKeeper;
use crate::snapshot::report_saved_rows;

/// Tasks that are aborted when the node is dropped.
#[derive(Debug, Default)]
pub(super) struct Tasks(Vec<AbortHandle>);

impl Tasks {
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.push(tokio::spawn(task).abort_handle());
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

impl Node {
    /// Starts the tasks that need only the node's shared handles.
    pub(super) fn spawn_periodic_tasks(&mut self, data_dir: DataDirectory) {
        if self.rejoins {
            let rejoiner = self.rejoiner();
            self.tasks.spawn(rejoiner.run());
        }

        let Self { tasks, router, alarms, core, reporter, .. } = self;
        let view = self.local.view();

        let evictor = Evictor {
            journal: self.journal.journal.clone(),
            view: view.clone(),
            groups: self.groups.clone(),
            reporter: reporter.clone(),
            router: Arc::clone(router),
            alarms: alarms.clone(),
        };
        tasks.spawn(evictor.run());

        let keeper = SetAsideKeeper {
            data_dir,
            view: view.clone(),
            reporter: reporter.clone(),
            alarms: alarms.clone(),
        };
        tasks.spawn(keeper.run());
        tasks.spawn(report_saved_rows(self.database.path().to_owned(), alarms.clone()));

        if let Some(credentials) = self.local.credentials().cloned() {
            let router = Arc::clone(router);
            tasks.spawn(maintain_credentials(credentials, alarms.clone(), view.clone(), router));
        }

        // Clean-up after transactions.
        tasks.spawn(Arc::clone(router).sweep_locks(alarms.clone()));
        tasks.spawn(Arc::clone(router).forget_decisions());
        tasks.spawn(Arc::clone(router).sweep_decisions());

        // Load control.
        tasks.spawn(core.pacer().clone().run());
        tasks.spawn(share_rate_limits(self.limiter.clone(), Arc::clone(router)));
        tasks.spawn(tick_admission(self.admission.clone(), core.clone(), view.clone()));

        // Storage quotas.
        tasks.spawn(follow_quotas(router.store().quotas.clone(), view.clone()));
        tasks.spawn(UsageMonitor { router: Arc::clone(router), peers: self.peers.clone() }.run());

        // Status and journal.
        tasks.spawn(await_readiness(Arc::clone(router)));
        tasks.spawn(reporter.clone().count_replicas());
        tasks.spawn(self.journal.clone().run());
    }
}
