//! Commands on keys: what `kvredis` wants read and written is asked of the service.

use std::time::Instant;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kvapi::batch::{ATOMIC_BYTES_MAX, BATCH_BYTES_MAX};
use kvapi::scan::{PAGE_BYTES_MAX, PAGE_KEYS_MAX, ScanOrder};
use kvcore::Level;
use kvcore::partition::{Command, Limits, Write, WriteOutcome};
use kvredis::call::Together;
use kvredis::operation::command_of;
use kvredis::{Combine, Context, Effect, Event, Operation, Reply, Scan, glob};

use super::connection::UNCOUNTED_BYTES;
use super::cursors::Cursors;
use super::errors::{is_repeatable, no_room, of_error, of_refusal};
use crate::frontend::auth::{Caller, Need};
use crate::frontend::quotas::Quotas;
use crate::frontend::state::Frontend;
use crate::router::{Consistency, KeyPage, RequestOptions};
use crate::rpc::error::RequestError;
use crate::rpc::listing::KeyRange;

/// Keys of one command that are read or written at a time.
const KEYS_AT_ONCE_MAX: usize = 16;
/// Keys that are compared with a pattern before others get their turn.
const KEYS_IN_A_ROW_MAX: usize = 64;

/// The keys, for one command of somebody.
pub struct Keys<'a> {
    frontend: &'a Frontend,
    caller: &'a Caller,
    options: RequestOptions,
}

impl<'a> Keys<'a> {
    /// For a command that begins now.
    pub fn new(frontend: &'a Frontend, caller: &'a Caller) -> Self {
        let deadline = Instant::now() + frontend.limits().request_timeout;
        Self { frontend, caller, options: RequestOptions { direct: false, deadline } }
    }

    fn context(&self) -> Context {
        let now_ms = self.frontend.service().clock_ms();
        Context { now_ms, value_bytes_max: self.frontend.limits().value_bytes_max }
    }

    /// Refuses what the caller may not do, and what older nodes would not understand.
    fn require<'b>(&self, needs: impl IntoIterator<Item = Need<'b>>) -> Result<(), Reply> {
        let level = self.frontend.require_level(Level::FOURTH, "the Redis protocol");
        let mut needs = needs.into_iter();
        level
            .and_then(|()| needs.try_for_each(|need| self.caller.require(need)))
            .map_err(of_refusal)
    }

    fn require_operation(&self, operation: &Operation) -> Result<(), Reply> {
        let read = operation.reads().then_some(Need::Read(&operation.key));
        let write = operation.writes().then_some(Need::Write(&operation.key));
        self.require(read.into_iter().chain(write))
    }

    /// Does what a command does to one key.
    pub async fn one(&self, operation: Operation) -> Result<Reply, Reply> {
        self.require_operation(&operation)?;
        self.perform(operation).await
    }

    async fn perform(&self, mut operation: Operation) -> Result<Reply, Reply> {
        let mut effect = operation.next(Event::Begun, &self.context());
        loop {
            let event = match effect {
                Effect::Answer(reply) => return Ok(reply),
                Effect::Read => {
                    let (key, how) = (operation.key.clone(), Consistency::Linearizable);
                    let served = self.frontend.service().read(key, how, self.options).await;
                    Event::Read(served.map_err(|error| of_error(self.frontend, error))?.value)
                }
                Effect::Write(writes) => {
                    let outcome = self.write(command_of(writes)).await?;
                    Event::of(outcome).ok_or_else(nonsense)?
                }
            };
            effect = operation.next(event, &self.context());
            if !matches!(effect, Effect::Answer(_)) && Instant::now() >= self.options.deadline {
                // Others were faster every time.
                return Err(of_error(self.frontend, RequestError::Overloaded));
            }
        }
    }

    async fn write(&self, command: Command) -> Result<WriteOutcome, Reply> {
        let served = self.frontend.service().write(command, self.options).await;
        Ok(served.map_err(|error| of_error(self.frontend, error))?.value)
    }

    /// Does several things to one key, each of which is one write. They share an entry of the log.
    pub async fn in_a_row(&self, mut operations: Vec<Operation>) -> Vec<Reply> {
        if operations.len() == 1 {
            return vec![self.one(operations.remove(0)).await.unwrap_or_else(|error| error)];
        }
        let failed = |error: Reply| vec![error; operations.len()];
        if let Err(refused) = self.require_operation(&operations[0]) {
            return failed(refused);
        }
        let context = self.context();
        let mut writes = Vec::with_capacity(operations.len());
        for operation in &mut operations.clone() {
            match operation.next(Event::Begun, &context) {
                Effect::Write(write) => writes.extend(write),
                Effect::Read | Effect::Answer(_) => return failed(nonsense()),
            }
        }
        let outcomes = match self.write(Command::Series(writes)).await {
            Ok(WriteOutcome::Series(outcomes)) if outcomes.len() == operations.len() => outcomes,
            Ok(_) => return failed(nonsense()),
            Err(error) => return failed(error),
        };
        let answer = |(operation, outcome): (&mut Operation, WriteOutcome)| match Event::of(outcome)
            .map(|event| operation.next(event, &context))
        {
            Some(Effect::Answer(reply)) => reply,
            _ => nonsense(),
        };
        operations.iter_mut().zip(outcomes).map(answer).collect()
    }

    /// Does something to several keys, which may be anywhere.
    pub async fn several(
        &self,
        operations: Vec<Operation>,
        combine: Combine,
        quotas: &Quotas,
    ) -> Result<Reply, Reply> {
        operations.iter().try_for_each(|operation| self.require_operation(operation))?;
        let is_write = operations.iter().any(Operation::writes);
        let operations = operations.into_iter().map(|operation| self.perform(operation));
        let mut replies = stream::iter(operations).buffered(KEYS_AT_ONCE_MAX);
        let (mut items, mut sum, mut bytes, mut error) = (Vec::new(), 0, 0, None);
        let mut gathered = quotas.answers.take(0).ok_or_else(no_room)?;
        while let Some(reply) = replies.next().await {
            match reply {
                Ok(Reply::Number(number)) if combine == Combine::Sum => sum += number,
                Ok(reply) => {
                    bytes += reply.value_bytes();
                    let is_counted = (UNCOUNTED_BYTES..=BATCH_BYTES_MAX).contains(&bytes);
                    if is_counted && !gathered.grow(reply.value_bytes()) {
                        return Err(no_room());
                    }
                    items.push(reply);
                }
                Err(failed) if !is_write => return Err(failed),
                // Of several errors, the one is told after which the command must not simply be repeated.
                Err(failed) if error.as_ref().is_none_or(is_repeatable) => error = Some(failed),
                Err(_) => {}
            }
            if bytes > BATCH_BYTES_MAX {
                let text = format!("the total size of the values exceeds {BATCH_BYTES_MAX} bytes");
                return Err(Reply::error(text));
            }
        }
        match (error, combine) {
            (Some(Reply::Error(text)), _) if sum > 0 => {
                Err(Reply::error(format_args!("{sum} keys were removed, but not all: {text}")))
            }
            (Some(error), _) => Err(error),
            (None, Combine::Sum) => Ok(Reply::Number(sum)),
            (None, Combine::List) => Ok(Reply::Array(items)),
        }
    }

    /// Stores several values together.
    pub async fn together(&self, together: Together) -> Result<Reply, Reply> {
        self.require(together.pairs.iter().map(|(key, _)| Need::Write(key)))?;
        let only_new = together.only_new;
        let writes = together.writes();
        if writes.len() > Limits::BATCH_MAX {
            let most = Limits::BATCH_MAX;
            return Err(Reply::error(format_args!("at most {most} keys can be set together")));
        }
        if writes.iter().map(Write::size).sum::<usize>() > ATOMIC_BYTES_MAX {
            let text = format!(
                "the total size of values that are set together must be at most {ATOMIC_BYTES_MAX} bytes"
            );
            return Err(Reply::error(text));
        }
        let outcome = self.write(Command::Batch(writes)).await?;
        Ok(Together::answer(only_new, outcome))
    }

    /// A page of keys.
    pub async fn scan(&self, scan: Scan, cursors: &Cursors) -> Result<Reply, Reply> {
        let pattern = scan.pattern.unwrap_or_else(|| Bytes::from_static(b"*"));
        let prefix = Bytes::copy_from_slice(glob::prefix(&pattern));
        self.require([Need::Read(&prefix)])?;
        let after = match scan.cursor {
            0 => None,
            cursor => Some(cursors.find(cursor).ok_or_else(|| {
                let text = "invalid cursor: it has expired or belongs to another node; restart \
                    the scan with cursor 0";
                Reply::error(text)
            })?),
        };
        let page = self.page(prefix, after, scan.count.min(PAGE_KEYS_MAX)).await?;
        let next = match page.records.last() {
            Some((last, _)) if page.more => cursors.add(last.clone(), scan.cursor),
            Some(_) | None => 0,
        };
        let mut keys = Vec::new();
        for (place, (key, _)) in page.records.into_iter().enumerate() {
            if glob::matches(&pattern, &key) {
                keys.push(Reply::Bulk(key));
            }
            if place % KEYS_IN_A_ROW_MAX == KEYS_IN_A_ROW_MAX - 1 {
                tokio::task::yield_now().await;
            }
        }
        Ok(Reply::Array(vec![Reply::text(next.to_string()), Reply::Array(keys)]))
    }

    /// Counts all keys.
    pub async fn size(&self) -> Result<Reply, Reply> {
        self.require([Need::Read(b"")])?;
        let (mut count, mut after) = (0, None);
        loop {
            let page = self.page(Bytes::new(), after, PAGE_KEYS_MAX).await?;
            count += page.records.len();
            after = page.records.last().map(|(key, _)| key.clone());
            if !page.more || after.is_none() {
                return Ok(Reply::count(count));
            }
        }
    }

    async fn page(
        &self,
        prefix: Bytes,
        after: Option<Bytes>,
        keys_max: u32,
    ) -> Result<KeyPage, Reply> {
        let range =
            KeyRange { prefix, after, keys_max, bytes_max: PAGE_BYTES_MAX, keys_only: true };
        let (order, deadline) = (ScanOrder::Partition, self.options.deadline);
        let listed = self.frontend.service().list(range, order, Default::default(), deadline).await;
        listed.map_err(|error| of_error(self.frontend, error))
    }

    /// Removes all keys, for tests.
    #[cfg(feature = "faults")]
    pub async fn clear(&self) -> Result<Reply, Reply> {
        use kvredis::operation::Deed;

        self.require([Need::Write(b"")])?;
        loop {
            // Each page has the time of a command.
            let next = Self::new(self.frontend, self.caller);
            let page = next.page(Bytes::new(), None, PAGE_KEYS_MAX).await?;
            if page.records.is_empty() {
                return Ok(Reply::OK);
            }
            let keys = page.records.into_iter();
            let delete = |(key, _)| next.perform(Operation { key, deed: Deed::Delete });
            let mut deleted = stream::iter(keys.map(delete)).buffer_unordered(100);
            while let Some(reply) = deleted.next().await {
                reply?;
            }
        }
    }
}

fn nonsense() -> Reply {
    tracing::error!("internal error: a Redis command returned an unexpected result");
    Reply::error("outcome unknown: the command returned an unexpected result")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvcore::cluster::{AccessToken, AccessTokenId, Scopes};
    use tokio::sync::watch;

    use super::*;
    use crate::frontend::limits::ClientLimits;
    use crate::http::tests::fake::{Fake, first_view};
    use crate::observability::metrics::Metrics;
    use crate::view::View;

    #[tokio::test]
    async fn keys_are_set_together_only_if_the_token_allows_each() {
        let scopes = Scopes { write: vec!["{t}a".into()], ..Scopes::default() };
        let token =
            AccessToken { name: "a".to_owned(), hash: [0; 32], scopes, expires_at_ms: None };
        let mut state = (*first_view().state).clone();
        state.access_tokens.by_id.insert(AccessTokenId(1), token);
        let caller = Caller::Holder(Arc::new(View::new(Arc::new(state))), AccessTokenId(1));
        let (_stop, stopping) = watch::channel(false);
        let (fake, metrics) = (Arc::new(Fake::founded()), Arc::new(Metrics::new()));
        let frontend = Frontend::new(fake, ClientLimits::default(), metrics, stopping);
        for (second, is_allowed) in [("{t}a2", true), ("{t}b", false)] {
            let pairs = vec![("{t}a1".into(), "v".into()), (second.into(), "v".into())];
            let reply =
                Keys::new(&frontend, &caller).together(Together { pairs, only_new: false }).await;
            assert_eq!(reply.is_ok(), is_allowed, "{second}: {reply:?}");
        }
    }
}
