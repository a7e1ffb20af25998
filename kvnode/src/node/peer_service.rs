//! Handles requests from peers: executes operations on the groups that this node leads, and serves its identity, views and snapshot chunks.
//!
//! A peer's request is never forwarded, except a registration, which goes to group 0's leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::cluster::{ClusterCommand, ClusterOutcome, Registration};
use kvcore::message::PeerMessage;
use kvcore::{GroupId, Level, Rejection, Revision};
use placement::{Epoch, NodeId};
use tokio::time::timeout;

use crate::control::bootstrap::Acceptor;
use crate::control::view_refresh::EpochWatch;
use crate::identity::local::LocalNode;
use crate::observability::traffic::Traffic;
use crate::replica::store::{LocalStore, Stored};
use crate::router::Router;
use crate::rpc::error::RequestError;
use crate::rpc::events;
use crate::rpc::messages::{Identity, PeerAnswer, PeerRequest};
use crate::snapshot::SnapshotSource;
use crate::status::node_report::Reporter;
use crate::transport::{Answerer, PeerService};

/// Timeout for the local view to show a registration that group 0 has applied.
const REGISTRATION_VISIBLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The handler for messages and requests from peers. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct PeerCalls {
    pub local: LocalNode,
    pub router: Arc<Router>,
    pub acceptor: Acceptor,
    pub snapshots: SnapshotSource,
    pub epochs: EpochWatch,
    pub reporter: Reporter,
    pub traffic: Traffic,
}

impl PeerService for PeerCalls {
    fn messages(&self, from: NodeId, messages: Vec<PeerMessage>) {
        self.router.store().core.messages(from, messages);
    }

    fn request(&self, from: NodeId, request: PeerRequest, deadline: Instant, answerer: Answerer) {
        match request {
            PeerRequest::Write { partition, command } => {
                self.router.store().write_for_peer(partition, command, deadline, answerer);
            }
            PeerRequest::Read { partition, key, consistency } => {
                match self.router.store().read_quickly(partition, &key, consistency) {
                    Some(stored) => answerer.answer(answer(stored, value)),
                    None => self.later(answerer, async move |store| {
                        answer(store.read(partition, &key, consistency, deadline).await, value)
                    }),
                }
            }
            PeerRequest::ReadKeys { partition, read } => self.later(answerer, async move |store| {
                answer(store.read_keys(partition, read, deadline).await, PeerAnswer::Replies)
            }),
            PeerRequest::Transact { partition, transaction } => {
                self.later(answerer, async move |store| {
                    answer(
                        store.transact(partition, *transaction, deadline).await,
                        PeerAnswer::Transacted,
                    )
                });
            }
            PeerRequest::FindScript(id) => {
                let script = self.router.store().scripts.get(id);
                answerer.answer(PeerAnswer::Script(script.map(|script| script.text().clone())));
            }
            PeerRequest::FlushScripts => {
                self.router.store().scripts.flush();
                answerer.answer(PeerAnswer::Done);
            }
            PeerRequest::Cluster(command) => self.later(answerer, async move |store| {
                answer(store.cluster(command, deadline).await, PeerAnswer::Cluster)
            }),
            PeerRequest::TransferLeadership { group, to } => {
                self.later(answerer, async move |store| {
                    answer(store.transfer(group, to, deadline).await, |()| PeerAnswer::Transferred)
                });
            }
            PeerRequest::RecoverGroup0 { gone } => self.later(answerer, async move |store| {
                answer(store.recover_group0(gone, deadline).await, |()| PeerAnswer::Done)
            }),
            PeerRequest::ReplaceData { partitions } => self.later(answerer, async move |store| {
                store.replace_data(partitions).await;
                PeerAnswer::Done
            }),
            PeerRequest::List { partitions, range } => self.later(answerer, async move |store| {
                answer(store.list(partitions, &range.into(), deadline).await, PeerAnswer::Listed)
            }),
            PeerRequest::ListRange { partitions, range } => {
                self.later(answerer, async move |store| {
                    answer(store.list(partitions, &range, deadline).await, PeerAnswer::Listed)
                })
            }
            PeerRequest::KeepEvents { partition } => self.later(answerer, async move |store| {
                answer(store.keep_events(partition, deadline).await, PeerAnswer::from)
            }),
            PeerRequest::Events { cursors } => self.later(answerer, async move |store| {
                let wait_until = deadline.checked_sub(events::ON_THE_WAY).unwrap_or(deadline);
                let mut found = store.events(cursors, wait_until).await;
                found.confirmations.take_if(|_| !store.has_level(Level::WATCH_FRESHNESS));
                found.into()
            }),
            PeerRequest::FindLeaders { partitions } => {
                let router = Arc::clone(&self.router);
                tokio::spawn(async move {
                    answerer.answer(PeerAnswer::Leaders(router.with_leaders(partitions).await));
                });
            }
            PeerRequest::RateShares { asked } => {
                let shares = self.router.store().rate_shares(from, asked);
                answerer.answer(answer(shares, PeerAnswer::RateShares));
            }
            PeerRequest::Identify => {
                let registration = self.local.registration().clone();
                let identity = Identity { registration, cluster: self.local.cluster() };
                answerer.answer(PeerAnswer::Identity(Box::new(identity)));
            }
            PeerRequest::AcceptFounding(state) => {
                let acceptor = self.acceptor.clone();
                tokio::spawn(async move {
                    answerer.answer(match acceptor.accept_founding(*state).await {
                        Ok(()) => PeerAnswer::FoundingAccepted,
                        Err(refusal) => PeerAnswer::Refused(refusal),
                    });
                });
            }
            PeerRequest::Register(registration) => {
                let service = self.clone();
                tokio::spawn(async move {
                    answerer.answer(service.register(registration, deadline).await);
                });
            }
            PeerRequest::FetchView { newer_than } => answerer.answer(self.view(newer_than)),
            PeerRequest::FetchFounding => {
                let acceptor = self.acceptor.clone();
                tokio::spawn(async move { answerer.answer(acceptor.founding().await) });
            }
            PeerRequest::Report => {
                let reporter = self.reporter.clone();
                tokio::spawn(async move {
                    answerer.answer(PeerAnswer::Report(Box::new(reporter.own().await)));
                });
            }
            PeerRequest::HotKeys => {
                answerer.answer(PeerAnswer::HotKeys(self.router.store().hot_keys.hottest()));
            }
            PeerRequest::Traffic { after } => {
                answerer.answer(PeerAnswer::Traffic(self.traffic.own_after(after)));
            }
            PeerRequest::Compaction(call) => {
                let report = call.execute(&self.router.store().database);
                answerer.answer(PeerAnswer::Compaction(report));
            }
            PeerRequest::ReadIndex { partition } => {
                match self.router.store().read_index_under_lease(partition) {
                    Some(index) => answerer.answer(PeerAnswer::ReadIndex(index)),
                    None => self.later(answerer, async move |store| {
                        answer(store.read_index(partition, deadline).await, PeerAnswer::ReadIndex)
                    }),
                }
            }
            PeerRequest::Fenced { fence, sender } => {
                self.local.admissions().peer_fenced(fence, &sender, self.local.view());
                answerer.answer(PeerAnswer::Done);
            }
            PeerRequest::SupportedLevel => {
                answerer.answer(PeerAnswer::SupportedLevel(Level::NEWEST.get()));
            }
            PeerRequest::SnapshotChunk { group, id, number } => {
                tokio::spawn(self.snapshots.clone().serve(from, group, id, number, answerer));
            }
        }
    }

    fn epoch_seen(&self, peer_address: &str, epoch: Epoch) {
        self.epochs.seen(peer_address, epoch);
    }
}

impl PeerCalls {
    /// Executes a request that may have to wait in its own task, and responds with the result.
    fn later<F>(&self, answerer: Answerer, execute: impl FnOnce(LocalStore) -> F)
    where
        F: Future<Output = PeerAnswer> + Send + 'static,
    {
        let executed = execute(self.router.store().clone());
        tokio::spawn(async move { answerer.answer(executed.await) });
    }

    fn view(&self, newer_than: Revision) -> PeerAnswer {
        let Some(view) = self.local.view().load() else {
            return PeerAnswer::Refused(Rejection::NotInitialised);
        };
        let newer = (view.state.revision > newer_than).then(|| Box::new((*view.state).clone()));
        let groups = self.router.store().groups.load();
        let confirmed = groups.get(GroupId::CLUSTER).is_some_and(|group| group.leads_here);
        PeerAnswer::View { newer, confirmed }
    }

    /// Registers a node, and responds with a view that includes it.
    async fn register(&self, registration: Registration, deadline: Instant) -> PeerAnswer {
        if self.local.view().load().is_none() {
            return PeerAnswer::Refused(Rejection::NotInitialised);
        }
        let id = registration.id;
        let command = ClusterCommand::Register(registration);
        match self.router.cluster(command, deadline).await {
            Ok(ClusterOutcome::Done | ClusterOutcome::Truncate(_) | ClusterOutcome::Planned(_)) => {
            }
            Ok(ClusterOutcome::Unknown) => return PeerAnswer::Refused(Rejection::OutcomeUnknown),
            Ok(ClusterOutcome::Refused(refusal)) => {
                return PeerAnswer::Refused(Rejection::Cluster(refusal));
            }
            Err(error) => return PeerAnswer::Refused(refusal(error)),
        }
        let shown = self.local.view().wait_until(|view| view.node(id).is_some());
        let view = match timeout(REGISTRATION_VISIBLE_TIMEOUT, shown).await {
            Ok(view) => Some(view),
            // The new node gets later views from group 0's leader.
            Err(_elapsed) => self.local.view().load(),
        };
        match view {
            Some(view) => PeerAnswer::Registered(Box::new((*view.state).clone())),
            None => PeerAnswer::Refused(Rejection::NotInitialised),
        }
    }
}

fn answer<T>(result: Result<T, Rejection>, to_wire: impl FnOnce(T) -> PeerAnswer) -> PeerAnswer {
    result.map_or_else(PeerAnswer::Refused, to_wire)
}

fn value(stored: Stored) -> PeerAnswer {
    let Stored { record, staleness_ms } = stored;
    PeerAnswer::Value { record, staleness_ms }
}

/// Maps the error of a registration to the rejection that is sent to the registering node.
fn refusal(error: RequestError) -> Rejection {
    match error {
        RequestError::NotInitialised => Rejection::NotInitialised,
        RequestError::Overloaded | RequestError::Throttled(_) => Rejection::Overloaded,
        RequestError::OutcomeUnknown => Rejection::OutcomeUnknown,
        RequestError::NoLeader { .. } | RequestError::NoClusterLeader => Rejection::Expired,
        RequestError::DiskFull => Rejection::DiskFull,
        RequestError::ReadOnly { until_ms } => Rejection::ReadOnly { until_ms },
        RequestError::Storage { reason } => Rejection::Storage { reason },
        RequestError::ShuttingDown => Rejection::ShuttingDown,
        RequestError::NotLeader { .. }
        | RequestError::KeyLength { .. }
        | RequestError::ValueTooLarge { .. }
        | RequestError::BatchTooLarge
        | RequestError::RateLimited(_)
        | RequestError::ContentTypeTooLong { .. } => Rejection::Malformed,
    }
}
