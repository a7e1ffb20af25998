//! Implements `TransactionService`, which runs transactions and scripts, for a node.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvcore::transaction::driver::ResponseBuffer;
use kvredis::Reply;
use kvredis::multi_key::KeysRead;
use kvredis::script::{Script, ScriptId};
use kvredis::transaction::{Scope, Transaction, Verdict};
use placement::PartitionId;

use super::Node;
use crate::admission::Ticket;
use crate::rate_limits::Access;
use crate::router::{RecordsByKey, RequestOptions};
use crate::rpc::error::RequestError;
use crate::service::TransactionService;

impl TransactionService for Node {
    fn admit(&self, uses: &[(&[u8], Access)]) -> Result<(), RequestError> {
        Ok(self.limiter().admit(uses.iter().copied())?)
    }

    fn transact(
        &self,
        transaction: Transaction,
        options: RequestOptions,
        ticket: &Ticket,
    ) -> BoxFuture<'_, Result<Verdict, RequestError>> {
        let router = self.router().with_ticket(ticket);
        Box::pin(async move { router.transact(transaction, options).await })
    }

    fn transact_here(
        &self,
        transaction: Transaction,
        scope: Scope,
        deadline: Instant,
        ticket: &Ticket,
    ) -> BoxFuture<'_, Result<Verdict, RequestError>> {
        let router = self.router().with_ticket(ticket);
        Box::pin(async move { router.transact_here(transaction, scope, deadline).await })
    }

    fn transact_once(
        &self,
        transaction: Transaction,
        deadline: Instant,
        ticket: &Ticket,
    ) -> BoxFuture<'_, Result<Verdict, RequestError>> {
        let router = self.router().with_ticket(ticket);
        Box::pin(async move { router.transact_once(transaction, deadline).await })
    }

    fn read_at_one_instant(
        &self,
        keys: Vec<Bytes>,
        deadline: Instant,
        ticket: &Ticket,
    ) -> BoxFuture<'_, RecordsByKey> {
        let router = self.router().with_ticket(ticket);
        Box::pin(async move { router.read_at_one_instant(keys, deadline).await })
    }

    fn leads(&self, partition: PartitionId) -> bool {
        self.router().leads_locally(partition)
    }

    fn read_keys(
        &self,
        read: KeysRead,
        options: RequestOptions,
        response: Option<Arc<dyn ResponseBuffer>>,
        ticket: &Ticket,
    ) -> BoxFuture<'_, Result<Option<Vec<Reply>>, RequestError>> {
        let router = self.router().with_ticket(ticket);
        Box::pin(async move {
            self.limiter().admit(read.keys.iter().map(|key| (&key[..], Access::Read)))?;
            router.read_keys(read, options, response).await
        })
    }

    fn load_script<'a>(&'a self, script: &'a Script) -> BoxFuture<'a, Result<(), Reply>> {
        Box::pin(self.router().store().scripts.load(script))
    }

    fn find_script(&self, id: ScriptId) -> BoxFuture<'_, Option<Script>> {
        Box::pin(self.router().find_script(id))
    }

    fn flush_scripts(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.router().flush_scripts())
    }
}
