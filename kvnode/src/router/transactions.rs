//! Sends transactions to their leaders, and finds scripts in the caches of other nodes.

use std::sync::Arc;
use std::time::Instant;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kvcore::cluster::Health;
use kvcore::routing::Policy;
use kvcore::{GroupId, Overload};
use kvredis::script::{Script, ScriptId};
use kvredis::transaction::{Scope, Transaction, Verdict};

use super::request::{Request, unpack};
use super::route::ATTEMPT_TIMEOUT;
use super::{RequestOptions, Router};
use crate::replica::sizes::check_key;
use crate::replica::transactions::RemoteSource;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};

/// Where a transaction runs.
#[derive(Clone, Copy, Debug)]
pub enum Site {
    /// On the leader of its tag's partition, or on this node if it has no anchor.
    Leader,
    /// On this node, with locks after a conflict.
    Here(Scope),
    /// On this node, with any keys. If they are in use or their values are large, the verdict is
    /// [`Verdict::Contended`].
    HereOnce,
}

impl Router {
    /// Runs a Redis transaction.
    ///
    /// # Errors
    /// [`RequestError::outcome`] shows whether the transaction may have been applied.
    pub(crate) async fn transact(
        self: &Arc<Self>,
        transaction: Transaction,
        site: Site,
        options: RequestOptions,
    ) -> Result<Verdict, RequestError> {
        let deadline = options.deadline;
        // Boxed to keep the future of the usual case small.
        match site {
            Site::Leader => self.transact_on_leader(transaction, options).await,
            Site::Here(scope) => Box::pin(self.transact_here(transaction, scope, deadline)).await,
            Site::HereOnce => Box::pin(self.transact_once(transaction, deadline)).await,
        }
    }

    async fn transact_on_leader(
        &self,
        transaction: Transaction,
        options: RequestOptions,
    ) -> Result<Verdict, RequestError> {
        let Some(anchor) = &transaction.anchor else {
            let transaction = Arc::new(transaction);
            let source = RemoteSource::empty();
            let ran = self.store.evaluate(transaction, Scope::OneTag, source, options.deadline);
            return ran
                .await
                .map(|ran| ran.verdict)
                .map_err(|_| RequestError::Overloaded(Overload::Scripts));
        };
        check_key(anchor)?;
        let partition = self.partition_of(anchor)?;

        let policy = Policy::WRITE.with_bytes(transaction.size());
        let transaction = Box::new(transaction);
        let message = PeerRequest::Transact { partition, transaction, confirmation: None };
        let request = Request::new(message, policy, unpack!(PeerResponse::Transacted));
        Ok(self.route(GroupId::of_partition(partition), request, options).await?.0)
    }

    /// Returns the script with this digest from the cache of this node or any other.
    pub(crate) async fn find_script(&self, id: ScriptId) -> Option<Script> {
        if let Some(script) = self.store.scripts.get(id) {
            return Some(script);
        }
        let mut responses = self.broadcast(&PeerRequest::FindScript(id));
        while let Some(response) = responses.next().await {
            if let Some(PeerResponse::Script(Some(text))) = response
                && let Some(script) = Script::parse(text).ok().filter(|script| script.id() == id)
            {
                self.store.scripts.insert(&script);
                return Some(script);
            }
        }
        None
    }

    /// Empties the script caches of all nodes that respond.
    pub(crate) async fn flush_scripts(&self) {
        self.broadcast(&PeerRequest::FlushScripts).count().await;
        self.store.scripts.flush();
    }

    /// Sends a request to all other nodes that are up.
    pub(super) fn broadcast(
        &self,
        request: &PeerRequest,
    ) -> FuturesUnordered<impl Future<Output = Option<PeerResponse>> + use<'_>> {
        let view = self.view();
        let deadline = Instant::now() + self.node.view().scaled(ATTEMPT_TIMEOUT);
        let nodes = view.iter().flat_map(|view| &view.state.nodes);
        let others = nodes.filter(|(id, node)| **id != self.node.id() && node.health == Health::Up);
        let call = |id, request| async move { self.peers.call(id, request, deadline).await.ok() };
        others.map(|(id, _)| call(*id, request.clone())).collect()
    }
}
