//! `MGET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK`: executes the atomic [parts](kvredis::multi_key)
//! of a command.

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::Level;
use kvcore::partition::Limits;
use kvcore::transaction::driver::ResponseBuffer;
use kvredis::multi::CrossTag;
use kvredis::multi_key::{Part, PartRequest, deleted, split};
use kvredis::{Combine, Event, Operation, Reply};
use placement::share_tag;

use super::errors::{is_retryable, request_error_reply, unexpected_result};
use super::keys::{Keys, read_within};
use super::serve::RedisServer;
use crate::frontend::quotas::Quotas;
use crate::frontend::response_memory::ResponseMemory;
use crate::runtime::memory::Permit;

/// The maximum number of parts of one command that are read or deleted concurrently.
const PARTS_IN_FLIGHT_MAX: usize = 16;

/// The executor of one multi-key command.
pub struct MultiKey<'a> {
    pub server: &'a RedisServer,
    pub keys: Keys<'a>,
}

impl MultiKey<'_> {
    /// Executes the command. Stores the memory reserved for a large reply in `reserved`.
    pub async fn run(
        &self,
        operations: Vec<Operation>,
        combine: Combine,
        quotas: &Quotas,
        reserved: &mut Option<Permit>,
    ) -> Result<Reply, Reply> {
        operations.iter().try_for_each(|operation| self.keys.require_operation(operation))?;
        let parts = self.split(&operations)?;
        self.run_parts((&operations, combine), parts, quotas, reserved).await
    }

    fn split(&self, operations: &[Operation]) -> Result<Vec<Part>, Reply> {
        let views = self.keys.frontend.service().views();
        let level = views.with(|view| view.map(|view| view.state.level)).unwrap_or_default();
        let keys_max = Limits::atomic_keys_max(level);

        match split(operations, self.server.options.cross_tag, keys_max) {
            // Until an upgrade is finished, a command that version 0.6.0 splits must not fail.
            Err(_) if level < Level::LARGE_ATOMIC_REQUESTS => {
                split(operations, CrossTag::Split, keys_max)
            }
            parts => parts,
        }
    }

    async fn run_parts(
        &self,
        (operations, combine): (&[Operation], Combine),
        parts: Vec<Part>,
        quotas: &Quotas,
        reserved: &mut Option<Permit>,
    ) -> Result<Reply, Reply> {
        let is_write = operations.iter().any(Operation::writes);
        let mut items = vec![Reply::Number(0); operations.len()];
        let limits = self.keys.frontend.limits();
        let deadline = self.keys.options.deadline;
        let memory = ResponseMemory::new(&quotas.responses, limits, parts.len(), deadline);

        let results = parts.into_iter().map(|part| self.part(part, is_write, &memory));
        let mut results = stream::iter(results).buffered(PARTS_IN_FLIGHT_MAX);
        let mut error = None;
        while let Some(result) = results.next().await {
            match result {
                Ok((part, replies)) => {
                    for (positions, reply) in part.positions.into_iter().zip(replies) {
                        for position in positions {
                            items[position] = reply.clone();
                        }
                    }
                }
                Err(failed) if !is_write => return Err(failed),
                // A non-retryable error takes precedence.
                Err(failed) if error.as_ref().is_none_or(is_retryable) => error = Some(failed),
                Err(_) => {}
            }
        }
        drop(results);
        *reserved = memory.into_share();

        let reply = match combine {
            Combine::List => Reply::Array(items),
            Combine::Sum => combine.replies(items),
        };
        match (error, reply) {
            (Some(error), Reply::Number(sum @ 1..)) => {
                let text = error.error_text().unwrap_or_default();
                Err(Reply::error(format_args!("{sum} keys were removed, but not all: {text}")))
            }
            (Some(error), _) => Err(error),
            (None, reply) => Ok(reply),
        }
    }

    /// Executes a part. A read waits for memory for its values.
    async fn part(
        &self,
        part: Part,
        is_write: bool,
        memory: &ResponseMemory<'_>,
    ) -> Result<(Part, Vec<Reply>), Reply> {
        let replies = match is_write {
            true => self.request(&part, None).await?,
            false => self.read_admitted(&part, memory).await?,
        };
        if replies.len() == part.positions.len() {
            Ok((part, replies))
        } else {
            Err(unexpected_result())
        }
    }

    async fn read_admitted(
        &self,
        part: &Part,
        memory: &ResponseMemory<'_>,
    ) -> Result<Vec<Reply>, Reply> {
        let size = |replies: &Vec<Reply>| part.reply_bytes(replies);
        // A transaction waits for memory before it fetches large values.
        if let PartRequest::Read(read) = &part.request
            && !read.keys.iter().all(|key| share_tag(&read.keys[0], key))
            && let Some(reserved) = memory.reservation()
        {
            let replies = self.read(part, memory, Some(reserved.clone())).await?;
            if memory.adopt(reserved.take(), size(&replies)) {
                return Ok(replies);
            }
        }
        read_within(memory, || self.read(part, memory, None), size).await
    }

    async fn read(
        &self,
        part: &Part,
        memory: &ResponseMemory<'_>,
        response: Option<Arc<dyn ResponseBuffer>>,
    ) -> Result<Vec<Reply>, Reply> {
        let replies = self.request(part, response).await?;
        let fits = memory.bytes() + part.reply_bytes(&replies) <= BATCH_BYTES_MAX;
        if fits { Ok(replies) } else { Err(Reply::too_large()) }
    }

    async fn request(
        &self,
        part: &Part,
        response: Option<Arc<dyn ResponseBuffer>>,
    ) -> Result<Vec<Reply>, Reply> {
        match &part.request {
            PartRequest::One(operation) => {
                Ok(vec![self.keys.execute_unchecked(operation.clone()).await?])
            }
            PartRequest::Read(read) => {
                let replies = self.server.transactions.read_keys(
                    read.clone(),
                    self.keys.options,
                    response,
                    self.keys.ticket,
                );
                let replies = replies
                    .await
                    .map_err(|error| request_error_reply(self.keys.frontend, error))?;
                replies.ok_or_else(Reply::too_large)
            }
            PartRequest::Delete(writes) => {
                match Event::of(self.keys.write_atomically(writes.clone()).await?) {
                    Some(Event::Written(results)) => Ok(results.iter().map(deleted).collect()),
                    _ => Err(unexpected_result()),
                }
            }
        }
    }
}
