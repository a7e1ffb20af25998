//! Executes a [group](kvredis::pipeline) of pipelined commands.

use kvredis::operation::PartialRead;
use kvredis::pipeline::{GroupKind, MEAN_REPLY_BYTES_MAX};
use kvredis::transaction::{Transaction, Verdict};
use kvredis::{Effect, Event, Reply};

use super::errors::{request_error_reply, unexpected_result};
use super::keys::Keys;
use super::pipeline::PipelinedCommand;
use super::transactions::Transactions;
use crate::frontend::quotas::Quotas;
use crate::frontend::response_reservation::ResponseReservation;
use crate::router::reads::{Omit, Read, ReadConsistency};
use crate::rpc::error::Outcome;

impl Transactions<'_> {
    /// Returns the replies to the first commands. The other commands have had no effect.
    pub async fn execute_group(
        self,
        kind: GroupKind,
        commands: Vec<PipelinedCommand>,
        quotas: &Quotas,
    ) -> Vec<Reply> {
        let keys = self.keys();

        // The token may have changed since the group was planned.
        if commands.iter().any(|(operation, _)| keys.require_operation(operation).is_err()) {
            return Vec::new();
        }

        match kind {
            GroupKind::Reads => read_group(&keys, commands, quotas).await,
            GroupKind::OneTag | GroupKind::Transaction => {
                self.write_group(&keys, kind, commands).await
            }
        }
    }

    async fn write_group(
        self,
        keys: &Keys<'_>,
        kind: GroupKind,
        commands: Vec<PipelinedCommand>,
    ) -> Vec<Reply> {
        let count = commands.len();
        let transaction = Transaction {
            anchor: commands.first().map(|(operation, _)| operation.key.clone()),
            steps: commands.into_iter().map(|(_, step)| step).collect(),
            watched: Vec::new(),
            scopes: self.caller.token().map(|(_, token)| token.scopes.clone()),
            is_pipeline: true,
        };

        let service = &self.server.transactions;
        let verdict = if kind == GroupKind::OneTag {
            service.transact(transaction, keys.options, self.ticket).await
        } else {
            service.transact_once(transaction, keys.options.deadline, self.ticket).await
        };

        match verdict {
            Ok(Verdict::Committed(replies)) if replies.len() == count => replies,
            Ok(Verdict::Committed(_)) => vec![unexpected_result(); count],
            Ok(
                Verdict::Aborted
                | Verdict::Rejected(_)
                | Verdict::NeedsAnchor(_)
                | Verdict::Contended,
            ) => Vec::new(),
            Err(error) if error.outcome() == Outcome::NotApplied => Vec::new(),
            Err(error) => vec![request_error_reply(keys.frontend, error); count],
        }
    }
}

/// Reads the commands' keys at one instant. Returns the replies up to the first key that was omitted.
async fn read_group(
    keys: &Keys<'_>,
    commands: Vec<PipelinedCommand>,
    quotas: &Quotas,
) -> Vec<Reply> {
    let needs_whole_values =
        commands.iter().all(|(operation, _)| PartialRead::of(&operation.kind).is_none());
    let read = Read {
        consistency: ReadConsistency::Snapshot,
        omit: if needs_whole_values { Omit::Unavailable } else { Omit::UnavailableOrLarge },
        response: Some(ResponseReservation::new(&quotas.responses)),
        ..Read::of(commands.iter().map(|(operation, _)| operation.key.clone()))
    };
    let Ok(items) = keys.read_list(read).await else { return Vec::new() };

    let context = keys.context();
    let mut replies = Vec::with_capacity(commands.len());
    // A reply can be much larger than its value, for example if it repeats a field.
    let mut bytes_left = commands.len() * MEAN_REPLY_BYTES_MAX;
    for ((operation, _), item) in commands.iter().zip(items.value) {
        let Some(record) = item.into_record() else { break };
        bytes_left += record.as_ref().map_or(0, |record| record.value.len());

        let Effect::Reply(reply) = operation.next(Event::Read(record), &context) else { break };
        let Some(rest) = bytes_left.checked_sub(reply.value_bytes()) else { break };
        bytes_left = rest;
        replies.push(reply);
    }

    for (operation, _) in &commands[replies.len()..] {
        keys.frontend.service().refund_read(&operation.key);
    }
    replies
}
