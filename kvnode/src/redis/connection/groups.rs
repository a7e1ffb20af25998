//! Takes a group's commands from a connection's input, and puts back those that were not executed.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvredis::pipeline::{Group, GroupKind, MEAN_REPLY_BYTES_MAX};
use kvredis::transaction::Step;
use kvredis::{Operation, Reply};

use super::Connection;
use super::plan::LOOK_AHEAD_BYTES;
use crate::frontend::limits::LARGE_RESPONSE_BYTES;
use crate::observability::metrics::RedisOperation;
use crate::redis::pipeline::PipelinedCommand;
use crate::redis::transactions::Transactions;

impl Connection {
    /// Executes the group that begins with the current command. Returns `false` if that command must
    /// run alone instead.
    pub(super) async fn execute_group(
        &mut self,
        group: Group,
        current: &Operation,
        words: &[Bytes],
        client: Transactions<'_>,
    ) -> bool {
        let started = Instant::now();

        self.running = 1;
        let has_writes = self.pipelines_writes || group.kind != GroupKind::Reads;
        let ticket = self.admit_together(group.commands.len(), has_writes).await;
        let admitted_at = Instant::now();
        self.running = 0;

        let step = Step { database: self.session.database, words: words.to_vec() };
        let mut commands = vec![(current.clone(), step)];
        commands.extend(self.peek_commands().take(group.commands.len() - 1));
        let writes = commands.iter().filter(|(operation, _)| operation.writes()).count();
        self.pipelines_writes |= writes > 0;

        let Some(ticket) = ticket.filter(|_| self.has_memory_for_replies(&commands)) else {
            self.plan.note_result(&group, 0, Duration::ZERO);
            return false;
        };

        let mut deadline = self.deadline_after_wait(client.deadline, false);
        if self.pipelines_writes && group.kind != GroupKind::OneTag {
            // If another partition fails the group, its first command needs time to run alone.
            deadline -= deadline.saturating_duration_since(admitted_at) / 5;
        }

        // The commands leave the input while they run, or a shutdown would report them as not executed.
        let input = self.input.clone();
        let count = commands.len();
        self.skip_requests(count - 1);
        self.running = count;
        let client = Transactions { ticket: &ticket, deadline, ..client };
        let quotas = self.quotas();
        let executed = client.execute_group(group.kind, commands, &quotas);
        let replies = self.socket.during(pin!(ticket.run(executed))).await;
        self.running = 0;

        let executed = replies.len();
        self.plan.note_result(&group, executed, admitted_at.elapsed());
        if executed < count {
            self.input = input;
            self.skip_requests(executed.saturating_sub(1));
        }
        if executed == 0 {
            return false;
        }

        // Only a group without writes is executed in part.
        let counts = [(RedisOperation::Write, writes), (RedisOperation::Read, executed - writes)];
        self.note_finished(client.caller, &words[0], &counts, started);
        self.push_all(replies);
        true
    }

    /// Parses the single-key commands that follow the current command.
    pub(super) fn peek_commands(&self) -> impl Iterator<Item = PipelinedCommand> {
        let database = self.session.database;
        let input = &self.input[..self.input.len().min(LOOK_AHEAD_BYTES)];

        self.parser.peek(input).map_while(move |words| {
            let call = self.server.parse(&words, database).ok()?;
            Some((call.single_operation()?.clone(), Step { database, words }))
        })
    }

    fn skip_requests(&mut self, count: usize) {
        for _ in 0..count {
            let request = self.next();
            assert!(matches!(request, Ok(Some(_))), "the request has been peeked at");
        }
    }

    fn has_memory_for_replies(&self, commands: &[PipelinedCommand]) -> bool {
        let returns_values = commands.iter().any(|(operation, _)| operation.reads());
        !returns_values
            || self.quotas().responses.try_admit(commands.len() * MEAN_REPLY_BYTES_MAX).is_some()
    }

    fn push_all(&mut self, replies: Vec<Reply>) {
        let bytes: usize = replies.iter().map(Reply::value_bytes).sum();
        let mut memory =
            (bytes > LARGE_RESPONSE_BYTES).then(|| self.quotas().responses.charge(bytes));

        for reply in replies {
            self.push(reply, memory.take());
        }
    }
}
