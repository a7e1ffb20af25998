//! Implements `TransactionService`, which runs transactions and scripts, for a node.

use futures_util::future::BoxFuture;
use kvredis::Reply;
use kvredis::script::{Script, ScriptId};
use kvredis::transaction::{Transaction, Verdict};
use placement::PartitionId;

use super::Node;
use crate::admission::Ticket;
use crate::rate_limits::Limiter;
use crate::router::{RequestOptions, Site};
use crate::rpc::error::RequestError;
use crate::service::TransactionService;

impl TransactionService for Node {
    fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    fn transact(
        &self,
        transaction: Transaction,
        site: Site,
        options: RequestOptions,
        ticket: &Ticket,
    ) -> BoxFuture<'_, Result<Verdict, RequestError>> {
        let router = self.router().with_ticket(ticket);
        Box::pin(async move { router.transact(transaction, site, options).await })
    }

    fn leads(&self, partition: PartitionId) -> bool {
        self.router().store().leads(partition)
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
