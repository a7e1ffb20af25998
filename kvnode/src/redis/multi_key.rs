//! `MGET`, `EXISTS`, `TOUCH`, `DEL` and `UNLINK`: executes the atomic [parts](kvredis::multi_key)
//! of a command.

use std::future::ready;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use kvapi::batch::BATCH_BYTES_MAX;
use kvcore::partition::Limits;
use kvcore::transaction::driver::ResponseBuffer;
use kvredis::multi_key::{Part, deleted, split};
use kvredis::operation::{Lookup, OperationKind, PartialRead};
use kvredis::{Combine, Event, Operation, Reply};

use super::errors::{is_retryable, unexpected_result};
use super::keys::{CONCURRENT_PARTS_MAX, Keys, read_within};
use super::serve::RedisServer;
use crate::frontend::quotas::Quotas;
use crate::frontend::response_memory::ResponseMemory;
use crate::router::reads::{self, Item, Omit, Read, ReadConsistency};
use crate::runtime::memory::Permit;

/// The maximum number of parts of one command that are read concurrently.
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
        let cross_tag = self.server.options.cross_tag;
        let parts = split(&operations, cross_tag, self.keys.part_keys_max(cross_tag))?;
        parts.iter().try_for_each(|part| self.keys.check_spread(part.keys.iter()))?;
        self.run_parts((&operations, combine), parts, quotas, reserved).await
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

        let parts = match parts.len() {
            2.. if !is_write => self.read_lone_keys(parts, &mut items, &memory).await?,
            _ => parts,
        };

        let results = parts.into_iter().map(|part| self.part(part, is_write, &memory));
        let in_flight_max = if is_write { CONCURRENT_PARTS_MAX } else { PARTS_IN_FLIGHT_MAX };
        let mut results = stream::iter(results).buffered(in_flight_max);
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

    /// Reads the keys that are alone in their parts as lists, and stores their replies in `items`.
    /// Returns the parts that remain.
    async fn read_lone_keys(
        &self,
        parts: Vec<Part>,
        items: &mut [Reply],
        memory: &ResponseMemory<'_>,
    ) -> Result<Vec<Part>, Reply> {
        let (mut lone, mut rest): (Vec<_>, Vec<_>) =
            parts.into_iter().partition(|part| lone_lookup(part).is_some());

        while let Some(lookup) = lone.first().and_then(lone_lookup) {
            let list = lone.split_off(lone.len().saturating_sub(Limits::BATCH_MAX));
            let read = Read {
                part: reads::Part::Reply(PartialRead::Lookup(lookup)),
                omit: Omit::Unavailable,
                response: Some(memory.transit()),
                ..Read::of(list.iter().map(|part| part.keys[0].clone()))
            };
            let found = self.keys.read_list(read).await?.value;

            for (part, item) in list.into_iter().zip(found) {
                let Some(reply) = item.into_reply() else {
                    self.keys.frontend.service().refund_read(&part.keys[0]);
                    rest.push(part);
                    continue;
                };

                let bytes = part.reply_bytes(std::slice::from_ref(&reply));
                if memory.bytes() + bytes > BATCH_BYTES_MAX {
                    return Err(Reply::too_large());
                }
                read_within(memory, || ready(Ok(())), |()| bytes).await?;
                part.positions[0].iter().for_each(|position| items[*position] = reply.clone());
            }
        }
        Ok(rest)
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
        if part.keys.len() > 1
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
        if let [key] = &part.keys[..] {
            let operation = Operation { key: key.clone(), kind: part.kind.clone() };
            return Ok(vec![self.keys.execute_unchecked(operation).await?]);
        }

        if let OperationKind::Lookup(lookup) = part.kind {
            let read = Read {
                part: reads::Part::Reply(PartialRead::Lookup(lookup)),
                consistency: ReadConsistency::Snapshot,
                response,
                ..Read::of(part.keys.iter().cloned())
            };
            let items = self.keys.read_list(read).await?.value;
            return Ok(items.into_iter().filter_map(Item::into_reply).collect());
        }

        match Event::of(self.keys.write_atomically(part.deletes()).await?) {
            Some(Event::Written(results)) => Ok(results.iter().map(deleted).collect()),
            _ => Err(unexpected_result()),
        }
    }
}

/// Returns the lookup of a part that reads one key for `MGET` or `EXISTS`.
fn lone_lookup(part: &Part) -> Option<Lookup> {
    let OperationKind::Lookup(lookup) = part.kind else { return None };
    (part.keys.len() == 1 && lookup != Lookup::Null).then_some(lookup)
}
