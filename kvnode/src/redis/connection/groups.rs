//! Takes a group's commands from a connection's input, and puts back those that were not executed.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvredis::call::Control;
use kvredis::pipeline::{Group, GroupKind, MEAN_REPLY_BYTES_MAX, Unit};
use kvredis::transaction::Step;
use kvredis::{Call, Reply};

use super::Connection;
use super::plan::LOOK_AHEAD_BYTES;
use crate::frontend::limits::LARGE_RESPONSE_BYTES;
use crate::observability::metrics::RedisOperation;
use crate::redis::client::Client;

impl Connection {
    /// Executes the group that begins with the current command. Returns `false` if that command must
    /// run alone instead.
    pub(super) async fn execute_group(
        &mut self,
        group: Group,
        current: &Call,
        words: &[Bytes],
        client: Client<'_>,
    ) -> bool {
        let started = Instant::now();

        self.running = 1;
        let has_writes = self.pipelines_writes || group.kind != GroupKind::Reads;
        let ticket = self.admit_together(group.commands.len(), has_writes).await;
        let admitted_at = Instant::now();
        self.running = 0;

        let units: Vec<Unit> = self.peek_units(current, words, group.commands.len()).collect();
        let operations = operations_of(&units);
        if units.iter().any(Unit::writes) {
            self.pipelines_writes = true;
            self.note_writer();
        }

        let can_run = !units.is_empty() && self.has_memory_for_replies(&units, operations.len());
        let Some(ticket) = ticket.filter(|_| can_run) else {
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
        let count = operations.len();
        self.skip_requests(count - 1);
        self.running = count;
        let client = Client { ticket: &ticket, deadline, ..client };
        let quotas = self.quotas();
        let executed = client.execute_group(group.kind, units, &quotas);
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

        let executed = &operations[..executed];
        let counts = [RedisOperation::Write, RedisOperation::Read, RedisOperation::Other]
            .map(|kind| (kind, executed.iter().filter(|it| **it == kind).count()));
        self.note_finished(client.caller, &words[0], &counts, started);
        self.push_all(replies);
        true
    }

    /// Parses the units that begin with the current command, within a number of requests.
    pub(super) fn peek_units(
        &self,
        current: &Call,
        words: &[Bytes],
        requests_max: usize,
    ) -> impl Iterator<Item = Unit> {
        let database = self.session.database;
        let input = &self.input[..self.input.len().min(LOOK_AHEAD_BYTES)];

        // Peeking copies the input, so it waits until a later request is needed.
        let later = std::iter::once_with(move || self.parser.peek(input)).flatten();
        let later = later.map_while(move |words| {
            let call = self.server.parse(&words, database).ok()?;
            Some((call, Step { database, words }))
        });
        let current = (current.clone(), Step { database, words: words.to_vec() });
        let mut requests = std::iter::once(current).chain(later).take(requests_max);

        // Only the connection's own `EXEC` checks and ends a `WATCH`.
        let is_watching = self.session.multi.is_watching();
        std::iter::from_fn(move || Unit::take(&mut requests))
            .take_while(move |unit| !(is_watching && unit.is_multi))
    }

    fn skip_requests(&mut self, count: usize) {
        for _ in 0..count {
            let request = self.next();
            assert!(matches!(request, Ok(Some(_))), "the request has been peeked at");
        }
    }

    fn has_memory_for_replies(&self, units: &[Unit], requests: usize) -> bool {
        !units.iter().any(Unit::returns_values)
            || self.quotas().responses.try_admit(requests * MEAN_REPLY_BYTES_MAX).is_some()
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

/// Returns whether the first command of a group that had no effect still runs alone.
pub(super) fn runs_after_its_group(call: &Call, now: Instant, deadline: Instant) -> bool {
    // If `MULTI` failed, its commands would run outside the transaction.
    now < deadline || matches!(call, Call::Control(Control::Multi))
}

/// Returns how each request of some units is counted.
fn operations_of(units: &[Unit]) -> Vec<RedisOperation> {
    let mut operations = Vec::with_capacity(units.len());
    for unit in units {
        let is_write = unit.is_multi || unit.writes();
        operations.extend(std::iter::repeat_n(RedisOperation::Other, unit.requests() - 1));
        operations.push(if is_write { RedisOperation::Write } else { RedisOperation::Read });
    }
    operations
}

#[cfg(test)]
mod tests {
    use kvredis::{Database, Origin};

    use super::*;

    fn runs(line: &'static str, now: Instant, deadline: Instant) -> bool {
        let words: Vec<_> = line.split(' ').map(Bytes::from).collect();
        let call = kvredis::parse(&words, Origin { now_ms: 0, database: Database::ZERO }).unwrap();
        assert!(Unit::can_begin_with(&call), "{line}");
        runs_after_its_group(&call, now, deadline)
    }

    #[test]
    fn only_multi_runs_after_its_group_has_used_up_the_timeout() {
        let start = Instant::now();
        let deadline = start + Duration::from_secs(1);

        for line in ["multi", "get a", "set a 1", "mset a 1", "eval code 1 a"] {
            assert!(runs(line, start, deadline), "{line}");
            assert_eq!(runs(line, deadline, deadline), line == "multi", "{line}");
        }
    }
}
