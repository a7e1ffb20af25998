//! Executes a [group](kvredis::pipeline) of pipelined commands.

use kvredis::pipeline::{GroupKind, MEAN_REPLY_BYTES_MAX};
use kvredis::transaction::{Transaction, Verdict};
use kvredis::{Effect, Event, Reply};

use super::errors::{request_error_reply, unexpected_result};
use super::keys::Keys;
use super::pipeline::PipelinedCommand;
use super::transactions::Transactions;
use crate::rpc::error::Outcome;

impl Transactions<'_> {
    /// Returns the replies to the first commands. The other commands have had no effect.
    pub async fn execute_group(
        self,
        kind: GroupKind,
        commands: Vec<PipelinedCommand>,
    ) -> Vec<Reply> {
        let keys = self.keys();

        // The token may have changed since the group was planned.
        if commands.iter().any(|(operation, _)| keys.require_operation(operation).is_err()) {
            return Vec::new();
        }

        match kind {
            GroupKind::Reads => self.read_group(&keys, commands).await,
            GroupKind::OneTag | GroupKind::Transaction => {
                self.write_group(&keys, kind, commands).await
            }
        }
    }

    async fn read_group(self, keys: &Keys<'_>, commands: Vec<PipelinedCommand>) -> Vec<Reply> {
        let wanted = commands.iter().map(|(operation, _)| operation.key.clone()).collect();
        let records = self
            .server
            .transactions
            .read_at_one_instant(wanted, keys.options.deadline, self.ticket)
            .await;

        let context = keys.context();
        let mut replies = Vec::with_capacity(commands.len());
        let bytes_max = commands.len() * MEAN_REPLY_BYTES_MAX;
        let mut bytes = 0;
        for (operation, _) in commands {
            let Some(record) = records.get(&operation.key) else { break };
            let Effect::Reply(reply) = operation.next(Event::Read(record.clone()), &context) else {
                break;
            };

            bytes += reply.value_bytes();
            if bytes > bytes_max {
                break;
            }
            replies.push(reply);
        }
        replies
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
