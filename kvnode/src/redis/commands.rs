//! Decides how each command is executed: as plain reads and writes, as a transaction, or by the
//! connection.

use std::time::Instant;

use bytes::Bytes;
use kvcore::boxing::pin_in_place;
use kvredis::multi::CrossTag;
use kvredis::transaction::Step;
use kvredis::{Call, Database, Operation, Origin, Reply};

use super::client::Client;
use super::errors::{no_reply_memory, unexpected_result};
use super::keyspace::Keyspace;
use super::serve::RedisServer;
use super::session::Session;
use crate::frontend::quotas::Quotas;
use crate::runtime::memory::Permit;

/// The context in which a connection executes a command.
pub struct Commands<'a> {
    pub client: Client<'a>,
    pub quotas: &'a Quotas,
    pub session: &'a mut Session,
    /// The memory that the command has reserved for its reply.
    pub reply_memory: &'a mut Option<Permit>,
}

impl RedisServer {
    /// Parses a request, resolving relative expiry times against the node's clock.
    pub(super) fn parse(&self, words: &[Bytes], database: Database) -> Result<Call, Reply> {
        let now_ms = self.frontend.service().clock_ms();
        kvredis::parse(words, Origin { now_ms, database })
    }

    /// Returns the deadline of a command that starts now.
    pub(super) fn next_deadline(&self) -> Instant {
        Instant::now() + self.frontend.limits().redis_timeout()
    }

    /// Whether commands and transactions on keys with different tags are atomic.
    pub(super) fn is_atomic_across_tags(&self) -> bool {
        self.options.cross_tag == CrossTag::Atomic
    }
}

impl Client<'_> {
    /// Executes a command on one key.
    pub async fn execute_on_key(
        self,
        operation: Operation,
        step: Step,
        quotas: &Quotas,
    ) -> Result<Reply, Reply> {
        let frontend = &self.server.frontend;
        // Check for reply memory first, because a write cannot be executed again to recover its
        // reply.
        let has_reply_memory =
            || quotas.responses.empty_permit().overdraw_to(frontend.limits().value_bytes_max);
        if operation.writes() && operation.reads() && !has_reply_memory() {
            return Err(no_reply_memory());
        }
        if operation.writes_by_type() {
            return Box::pin(self.run_one(Call::Key(operation), step)).await;
        }
        self.execute_one(operation).await
    }
}

impl Commands<'_> {
    /// Executes a command. The futures are boxed so that frequent commands do not pay for the size
    /// of the largest.
    pub async fn execute(&mut self, call: Call, words: Vec<Bytes>) -> Result<Reply, Reply> {
        let client = self.client;
        let quotas = self.quotas;
        let database = self.session.database;
        let step = Step { database, words };

        match call {
            Call::Immediate(reply) => Ok(reply),
            Call::Key(it) if !it.writes() => {
                let reply_memory = &mut *self.reply_memory;
                pin_in_place(|| client.read_one(it, quotas, reply_memory)).await
            }
            Call::Key(it) => pin_in_place(|| client.execute_on_key(it, step, quotas)).await,
            Call::Keys(all, combine) => {
                Box::pin(client.multi_key(all, combine, quotas, self.reply_memory)).await
            }
            Call::MultiSet(it) => Box::pin(client.multi_set(it)).await,
            Call::CopyOrRename(_) | Call::Eval(_) => Box::pin(client.run_one(call, step)).await,
            Call::Control(control) => Box::pin(self.control(control)).await,
            Call::Keyspace(call) => Box::pin(Keyspace { client, database }.execute(call)).await,
            Call::Session(_) | Call::Scripts(_) => Box::pin(self.execute_keyless(call)).await,
        }
    }

    /// Executes a command on the connection, the node or the script cache.
    pub async fn execute_keyless(&mut self, call: Call) -> Result<Reply, Reply> {
        match call {
            Call::Session(call) => self.session.execute(self.client.server, call).await,
            Call::Scripts(call) => self.client.scripts(call).await,
            _ => Err(unexpected_result()),
        }
    }
}
