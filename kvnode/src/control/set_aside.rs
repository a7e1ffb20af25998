//! Deletes the files of a corrupt or evicted store once the cluster cannot need them (I9).

use std::time::{Duration, Instant};

use kvapi::alarms::AlarmKind;
use kvcore::decisions::rejoin::{self, DiscardObstacle};
use migration::readable_bytes;
use retry::Backoff;
use storage::{DataDirectory, SetAsideStore, with_real_paths};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::observability::alarms::Alarms;
use crate::status::node_report::Reporter;
use crate::view::ViewHandle;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between attempts, each of which surveys the whole cluster.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// Keeps the stores that were set aside for as long as the cluster may need them.
pub(crate) struct SetAsideKeeper {
    pub data_dir: DataDirectory,
    pub view: ViewHandle,
    pub reporter: Reporter,
    pub alarms: Alarms,
}

impl SetAsideKeeper {
    /// Runs until no such store is left.
    pub async fn run(self) {
        let mut backoff = BACKOFF;
        self.view.wait_until(|_| true).await;

        loop {
            let data_dir = self.data_dir.clone();
            let list = move || {
                let stores = SetAsideStore::list(&data_dir).into_iter();
                stores.map(|store| (store.bytes(), store)).collect::<Vec<_>>()
            };
            let Ok(stores) = spawn_blocking(list).await else { return };

            let mut problem = None;
            for (bytes, store) in &stores {
                problem = problem.or(self.try_delete(store, *bytes).await);
            }
            self.alarms.set_and_log(AlarmKind::DamagedStoreKept, problem);
            if stores.is_empty() {
                return;
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Deletes a store if that is safe. Returns a problem that needs an operator.
    async fn try_delete(&self, store: &SetAsideStore, bytes: u64) -> Option<String> {
        // Messages show node IDs as names, which would spoil the directory's own name.
        let path = format!("the old store in {}", store.path.with_file_name("").display());
        let path = with_real_paths(&path);

        // A node sets an intact store aside only after its eviction.
        if self.view.load().is_some_and(|view| !view.state.is_evicted(store.node)) {
            let detail =
                format!("this node has replaced a corrupt store, and keeps {path} for now");
            self.alarms.notice(AlarmKind::DiskDamage, detail);
        }

        match self.check_deletion(store).await {
            Ok(()) => {
                let store = store.clone();
                let error = spawn_blocking(move || store.delete()).await.ok()?.err()?;
                Some(format!("cannot delete {path}: {error}"))
            }
            Err(obstacle) if obstacle.is_permanent() => Some(format!(
                "{path} is kept, because {obstacle}: run `kvnode backup --partial` on it, or delete it"
            )),
            Err(obstacle @ DiscardObstacle::UnreadableKeys(_)) => Some(format!(
                "{obstacle}, but {path} may have them: run `kvnode backup` on that store and on copies \
                 of the other nodes' data directories"
            )),
            Err(_) => {
                let own = self.reporter.own().await;
                let missing = bytes.saturating_sub(own.data_bytes);
                own.free_bytes().filter(|free| *free < missing).map(|free| {
                    let missing = readable_bytes(missing);
                    let free = readable_bytes(free);
                    format!(
                        "the new replicas need about {missing}, and {free} are free: enlarge the \
                         disk, or move {path} to another one"
                    )
                })
            }
        }
    }

    async fn check_deletion(&self, store: &SetAsideStore) -> Result<(), DiscardObstacle> {
        let view = self.view.load().ok_or(DiscardObstacle::StillMember)?;
        let reports = self.reporter.all(&view, Instant::now() + RESPONSE_TIMEOUT).await;

        // An older view could lack a recovery that the reports reflect.
        let view = self.view.load().ok_or(DiscardObstacle::StillMember)?;
        if reports.values().any(|report| report.revision > view.state.revision.get()) {
            return Err(DiscardObstacle::StillMember);
        }
        rejoin::check_deletion(&view.state, store.node, &reports)
    }
}
