//! Node registration: a new node registers through its seeds, and a member reports changes to its
//! registration.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::view::View;
use kvapi::alarms::AlarmKind;
use kvcore::Rejection;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterRejection};
use placement::Epoch;
use retry::Backoff;
use tokio::sync::watch;
use tokio::time::timeout;

use super::bootstrap::Acceptor;
use super::seeds::Seeds;
use crate::identity::local::LocalNode;
use crate::observability::alarms::Alarms;
use crate::observability::log_once::LogOnce;
use crate::router::Router;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::transport::{AddressCallError, Peers};

/// Timeout for one registration attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));

/// The progress of a node's registration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum RegistrationState {
    /// The node has no cluster and no seeds, and waits for a bootstrap.
    #[default]
    Waiting,
    /// The node is looking for a cluster, or has requested registration.
    Registering,
    /// The cluster state has this node's current registration.
    Registered {
        /// The epoch in which the registration was observed.
        epoch: Epoch,
    },
    /// The node has left the cluster. It holds no replicas and is about to stop.
    Departed {
        /// Whether the node was evicted while it still had its data.
        is_lost: bool,
    },
    /// The cluster rejected this node. The node keeps retrying, because its name may become free.
    Rejected(ClusterRejection),
}

const EVICTED_MESSAGE: &str = "this node was evicted or replaced: its data is out of date and is \
                        not served. To join as a new node, start it with a new, empty data directory. Keep the old \
                        directory until `kvctl check` passes";

const NO_CLUSTER_MESSAGE: &str = "this node belongs to no cluster: waiting for `kvctl init`; to join an existing \
                         cluster, start it with --seeds";

/// Explains why the node's registration was rejected, and what to do.
fn explain_rejection(local: &LocalNode, rejection: &ClusterRejection) -> String {
    let name = &local.registration().name;
    let known = local.view().load();
    let known = known.as_ref().and_then(|view| view.node(local.id()));

    match (rejection, known.map(|known| &known.registration)) {
        (ClusterRejection::ZoneInUse { zone, .. }, _) => {
            let here = &local.registration().zone;
            format!(
                "this node is in zone {zone} in the ring, but was started in zone {here}. If it has \
                 moved, run `kvctl rezone {name} {here} --now`; otherwise restart it with `--zone {zone}`"
            )
        }
        (ClusterRejection::NameTaken { .. }, Some(known)) => format!(
            "another node is named {name}: start this node with its previous name, `--name {}`",
            known.name
        ),
        (ClusterRejection::NameTaken { .. }, None) => format!(
            "waiting for the previous {name} to be marked down, which takes a few seconds. After that, \
             `kvctl status` shows the next step. If this node is not a replacement, give it another name"
        ),
        (ClusterRejection::NameLeaving { .. }, _) => format!(
            "another {name} is down and still holds old replicas from a plan: evict it with \
             `kvctl remove {name}`"
        ),
        (ClusterRejection::Evicted { .. }, _) => EVICTED_MESSAGE.to_owned(),
        (other, _) => other.to_string(),
    }
}

/// The task that keeps this node's registration in the cluster state up to date.
pub(crate) struct Registrar {
    pub local: LocalNode,
    pub peers: Peers,
    pub router: Arc<Router>,
    pub acceptor: Acceptor,
    pub seeds: Seeds,
    pub state: watch::Sender<RegistrationState>,
    /// Seeds whose clusters this version cannot join.
    pub unreadable: LogOnce<String>,
    pub alarms: Alarms,
    /// Whether the node regains its place automatically, so that no operator needs advice.
    pub rejoins: bool,
}

impl Registrar {
    /// Registers again whenever the view and the local registration differ, until the node stops.
    pub async fn run(self) {
        let mut changes = self.local.view().changes();
        let mut backoff = BACKOFF;
        let mut was_member = false;
        if self.state_from_view(was_member) == RegistrationState::Waiting {
            tracing::info!("{NO_CLUSTER_MESSAGE}");
        }

        loop {
            changes.borrow_and_update();
            let next = match self.state_from_view(was_member) {
                RegistrationState::Registering => self.register().await,
                settled => settled,
            };
            // An eviction is permanent.
            let next = match next {
                RegistrationState::Rejected(ClusterRejection::Evicted { .. }) => {
                    RegistrationState::Departed { is_lost: true }
                }
                next => next,
            };

            let settled = match &next {
                RegistrationState::Waiting
                | RegistrationState::Registered { .. }
                | RegistrationState::Departed { .. } => true,
                RegistrationState::Registering | RegistrationState::Rejected(_) => false,
            };
            was_member |= matches!(next, RegistrationState::Registered { .. });
            self.set_state(next);

            if settled {
                backoff.reset();
                if changes.changed().await.is_err() {
                    return;
                }
            } else {
                // A bootstrap or a new view ends the pause early.
                let _ = timeout(backoff.next_delay(), changes.changed()).await;
            }
        }
    }

    /// Derives the registration state from the current view.
    ///
    /// A node that was a member while this process ran, and is missing from the view, has left. A
    /// node that starts after it has left registers again. So does a node that rejoins, if it has left
    /// only because it returned too late to keep its place.
    fn state_from_view(&self, was_member: bool) -> RegistrationState {
        let local = &self.local;
        local.view().with(|view| match view {
            None if self.seeds.addresses().is_empty() => RegistrationState::Waiting,
            None => RegistrationState::Registering,
            Some(view) => {
                if let Some(departure) = view.state.departed.get(&local.id())
                    && was_member
                    && (departure.is_evicted || !self.has_vacancy(view))
                {
                    return RegistrationState::Departed { is_lost: departure.is_evicted };
                }
                let registered = view.node(local.id()).map(|record| &record.registration);
                match registered == Some(local.registration()) {
                    true => RegistrationState::Registered { epoch: view.epoch() },
                    false => RegistrationState::Registering,
                }
            }
        })
    }

    fn has_vacancy(&self, view: &View) -> bool {
        self.rejoins && view.state.vacancies.contains_key(&self.local.registration().name)
    }

    fn set_state(&self, next: RegistrationState) {
        let rejected = match &next {
            RegistrationState::Rejected(rejection) => {
                Some(explain_rejection(&self.local, rejection))
            }
            _ => None,
        };
        self.alarms.set_condition(AlarmKind::RegistrationRefused, rejected.clone());

        self.state.send_if_modified(|state| {
            if *state == next {
                return false;
            }

            match &next {
                // Logged at startup, which is the only time that a node enters this state.
                RegistrationState::Waiting => {}
                RegistrationState::Registering => tracing::info!("requesting registration"),
                // Only the epoch has changed.
                RegistrationState::Registered { .. }
                    if matches!(state, RegistrationState::Registered { .. }) => {}
                RegistrationState::Registered { epoch } => self.log_registered(*epoch),
                RegistrationState::Departed { is_lost: false } => {
                    tracing::info!("this node has left the cluster");
                }
                RegistrationState::Departed { is_lost: true } if self.rejoins => {
                    tracing::warn!(
                        "this node was evicted: its data is out of date and is not served"
                    );
                }
                RegistrationState::Departed { is_lost: true } => {
                    tracing::error!("{EVICTED_MESSAGE}");
                }
                RegistrationState::Rejected(rejection) => {
                    let reason = rejected.as_deref().unwrap_or_default();
                    match rejection {
                        // Expected for a replacement that starts before its predecessor is marked
                        // down.
                        ClusterRejection::NameTaken { .. } => {
                            tracing::info!("not registered: {reason}")
                        }
                        _ => tracing::warn!("not registered: {reason}"),
                    }
                }
            }
            *state = next;
            true
        });
    }

    fn log_registered(&self, epoch: Epoch) {
        let name = &self.local.registration().name;
        let replaces = |view: Option<&View>| view?.state.predecessor(self.local.id());
        match self.local.view().with(replaces) {
            Some(_member) if self.rejoins => {
                tracing::info!(%epoch, "registered as the replacement for {name}, which is down");
            }
            Some(_member) => tracing::info!(
                %epoch,
                "registered as the replacement for {name}, which is down: run `kvctl replace \
                 {name} --now`"
            ),
            None => tracing::info!(%epoch, "registered"),
        }
    }

    async fn register(&self) -> RegistrationState {
        if self.local.cluster().is_some() && self.local.view().load().is_some() {
            let command = ClusterCommand::Register(self.local.registration().clone());
            let deadline = Instant::now() + ATTEMPT_TIMEOUT;
            match self.router.cluster(command, deadline).await {
                Ok(ClusterOutcome::Rejected(rejection)) => {
                    return RegistrationState::Rejected(rejection);
                }
                // The next view shows whether the registration was applied.
                Ok(
                    ClusterOutcome::Done
                    | ClusterOutcome::Truncate(_)
                    | ClusterOutcome::Planned(_)
                    | ClusterOutcome::Unknown,
                ) => {
                    return RegistrationState::Registering;
                }
                Err(error) => tracing::debug!(%error, "could not register"),
            }
        }
        tokio::join!(self.register_through_seeds(), self.seeds.find_cluster()).0
    }

    async fn register_through_seeds(&self) -> RegistrationState {
        for seed in self.seeds.addresses() {
            let request = PeerRequest::Register(self.local.registration().clone());
            let deadline = Instant::now() + ATTEMPT_TIMEOUT;
            match self.peers.call_address(seed, request, deadline).await {
                Ok((_, PeerResponse::Registered(state))) => {
                    if let Err(rejection) = self.acceptor.accept(*state).await {
                        tracing::error!(%seed, refusal = %rejection, "cannot join the seed's cluster");
                    }
                    return self.state_from_view(false);
                }
                Ok((_, PeerResponse::Rejected(Rejection::Cluster(rejection)))) => {
                    return RegistrationState::Rejected(rejection);
                }
                Ok((_, PeerResponse::Rejected(rejection))) => {
                    tracing::debug!(%seed, refusal = %rejection, "the seed cannot register this node");
                }
                Ok(_) => tracing::debug!(%seed, "the seed answers something else"),
                Err(error @ AddressCallError::Unreadable { .. })
                    if self.unreadable.failed(seed.clone(), &error.to_string()) =>
                {
                    tracing::error!("cannot join the seed's cluster: {error}");
                }
                Err(error) => tracing::debug!(%seed, %error, "the seed cannot be asked"),
            }
        }
        RegistrationState::Registering
    }
}
