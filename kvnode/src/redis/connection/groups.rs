//! Takes a group's commands from a connection's input, and puts back those that were not executed.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvredis::pipeline::{Group, MEAN_REPLY_BYTES_MAX};
use kvredis::transaction::Step;
use kvredis::{Operation, Reply};

use super::Connection;
use super::plan::LOOK_AHEAD_BYTES;
use crate::admission::{Cost, Kind};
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
        let frontend = &client.server.frontend;
        let started = Instant::now();

        self.running = 1;
        let cost = Cost::new(Kind::Pipeline, group.commands.len(), 0);
        let admitted = frontend.admission().admit(
            client.caller.token_id(),
            cost,
            frontend.limits().request_timeout,
        );
        let ticket = self.socket.during(pin!(admitted)).await;
        let admitted_at = Instant::now();
        self.running = 0;

        let step = Step { database: self.session.database, words: words.to_vec() };
        let mut commands = vec![(current.clone(), step)];
        commands.extend(self.peek_commands().take(group.commands.len() - 1));
        let writes = commands.iter().filter(|(operation, _)| operation.writes()).count();
        self.pipelines_writes |= writes > 0;

        if !self.has_memory_for_replies(&commands) {
            self.plan.note_result(&group, 0, Duration::ZERO);
            return false;
        }

        // The commands leave the input while they run, or a shutdown would report them as not executed.
        let input = self.input.clone();
        let count = commands.len();
        self.skip_requests(count - 1);
        self.running = count;
        let client = Transactions { ticket: &ticket, ..client };
        let replies =
            self.socket.during(pin!(ticket.run(client.execute_group(group.kind, commands)))).await;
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
