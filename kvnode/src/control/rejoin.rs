//! Regains this node's place in the ring without an operator. The decisions are in
//! [`kvcore::decisions::rejoin`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::status::draft::{prepare, prepare_repair};
use kvadmin::status::plans::with_names;
use kvadmin::view::View;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, PlanProposal};
use kvcore::decisions::rejoin::{self, DiscardObstacle, Disposal, RejoinStep};
use kvcore::report::Reports;
use placement::NodeId;
use retry::Backoff;
use tokio::time::{sleep, timeout};

use crate::observability::log_once::LogOnce;
use crate::router::Router;
use crate::runtime::clock;
use crate::status::node_report::Reporter;
use crate::view::ViewHandle;

/// Timeout for node reports, and for group 0's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pauses between attempts, each of which surveys the whole cluster.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// The handles that a rejoining node needs.
pub(crate) struct Rejoiner {
    pub node: NodeId,
    pub view: ViewHandle,
    pub reporter: Reporter,
    pub router: Arc<Router>,
}

impl Rejoiner {
    /// Proposes the plans that bring this node into the ring, until the node stops.
    pub async fn run(self) {
        let failures = LogOnce::default();
        let mut backoff = BACKOFF;

        loop {
            clock::next_second().await;
            let Some(view) = self.view.load() else { continue };
            let Some(step) = rejoin::next_step(&view.state, self.node) else { continue };

            match self.propose(&view, step).await {
                Ok(()) => {
                    failures.succeeded(&());
                    backoff.reset();
                }
                Err(reason) => {
                    let reason = with_names(&reason, &view);
                    if failures.failed((), &reason) {
                        tracing::warn!("cannot rejoin yet: {reason}");
                    }
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn propose(&self, view: &Arc<View>, step: RejoinStep) -> Result<(), String> {
        let reports = self.reporter.all(view, Instant::now() + RESPONSE_TIMEOUT).await;
        let view = Arc::clone(view);
        let computed = tokio::task::spawn_blocking(move || command_for(&view, step, reports)).await;
        let command = computed.map_err(|error| error.to_string())??;

        match self.router.cluster(command, Instant::now() + RESPONSE_TIMEOUT).await {
            Ok(ClusterOutcome::Rejected(rejection)) => Err(rejection.to_string()),
            Ok(ClusterOutcome::Planned(plan)) => {
                tracing::info!(%plan, "rejoining the ring");
                Ok(())
            }
            Ok(ClusterOutcome::Done | ClusterOutcome::Truncate(_) | ClusterOutcome::Unknown) => {
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// Waits until this evicted node may give up its store, or returns why it never may.
    pub async fn wait_for_disposal(&self) -> Result<Disposal, DiscardObstacle> {
        let obstacles = LogOnce::default();
        let mut backoff = BACKOFF;

        loop {
            match self.choose_disposal().await {
                Err(obstacle) if !obstacle.is_permanent() => {
                    if obstacles.failed((), &obstacle.to_string()) {
                        tracing::warn!(
                            "this evicted node keeps its data for now, because {obstacle}"
                        );
                    }
                }
                verdict => return verdict,
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn choose_disposal(&self) -> Result<Disposal, DiscardObstacle> {
        let view = self.view.load().ok_or(DiscardObstacle::StillMember)?;
        let own = self.reporter.own().await;
        // A report of a blocked core lacks its replicas.
        let groups = self.router.store().groups.load_full();
        let mut partitions = groups.local().filter_map(|(group, _, _)| group.partition());
        if let Some(missing) = partitions.find(|partition| own.replica(*partition).is_none()) {
            return Err(DiscardObstacle::Unverified(missing));
        }

        let reports = self.reporter.all(&view, Instant::now() + RESPONSE_TIMEOUT).await;

        // An older view could lack a recovery that the reports reflect.
        let revision = reports.values().map(|report| report.revision).max().unwrap_or(0);
        let current = self.view.wait_until(|view| view.state.revision.get() >= revision);
        let view = timeout(RESPONSE_TIMEOUT, current).await;
        let view = view.map_err(|_elapsed| DiscardObstacle::StillMember)?;
        rejoin::choose_disposal(&view.state, self.node, &own, &reports, self.router.clock_ms())
    }
}

/// Computes a step's command. This is slow on a large ring.
fn command_for(view: &View, step: RejoinStep, reports: Reports) -> Result<ClusterCommand, String> {
    let at_ms = clock::wall_ms();
    match step {
        RejoinStep::Replace(attempt) => {
            prepare_repair(view, &attempt, reports, at_ms).map_err(|error| error.to_string())
        }
        RejoinStep::Join(change) => {
            let prepared = prepare(view, &[change], reports).map_err(|error| error.to_string())?;
            let proposal = prepared.proposal(at_ms);
            Ok(ClusterCommand::Apply(Box::new(PlanProposal { is_direct: true, ..proposal })))
        }
        RejoinStep::Cancel(plan) => Ok(ClusterCommand::Cancel { plan, at_ms }),
    }
}
