//! [Admits](crate::admission) a connection's commands on several keys, and paces its pipelines.

use std::pin::pin;
use std::time::Instant;

use bytes::Bytes;
use kvapi::scan::PAGE_KEYS_MAX;
use kvredis::call::Control;
use kvredis::{Call, Reply};

use super::Connection;
use crate::admission::{Cost, Kind, Ticket};
use crate::redis::errors::api_error_reply;
use crate::redis::multi::Multi;
use crate::redis::pipeline::Run;

/// A pipeline lets other requests run after this many commands.
const COMMANDS_PER_TURN: usize = 64;
/// A command that runs beside others has a call of its own, which costs as much as this many operations
/// of a batch.
const OPERATIONS_PER_CALL: usize = 4;

impl Connection {
    /// Returns the cost of a command that needs admission.
    pub(super) fn cost_of(&self, call: &Call, words: &[Bytes]) -> Option<Cost> {
        if self.session.multi.is_open() {
            return self.session.multi.cost().filter(|_| *call == Call::Control(Control::Exec));
        }

        let cost = |kind, keys| Cost::new(kind, keys, words.iter().map(Bytes::len).sum());
        let cost = match call {
            Call::Immediate(_)
            | Call::Session(_)
            | Call::Scripts(_)
            | Call::Control(_)
            | Call::Key(_) => return None,
            Call::Keys(keys, _) if keys.len() == 1 => return None,
            Call::Keys(keys, _) if call.writes() => cost(Kind::Transaction, keys.len()),
            Call::Keys(keys, _) => cost(Kind::MultiKeyRead, keys.len()),
            Call::MultiSet(set) => cost(Kind::Transaction, set.pairs.len()),
            Call::CopyOrRename(_) | Call::Eval(_) => {
                let keys = call.key_uses().len();
                // Like a single write, a small script on one tag queues on its leader.
                if keys <= Cost::SMALL_MAX && call.has_one_tag() {
                    return None;
                }
                cost(Kind::Transaction, keys)
            }
            Call::Scan(scan) => Cost::of_listing(scan.count.min(PAGE_KEYS_MAX), 1),
            Call::DbSize | Call::ListKeys(_) | Call::FlushDatabase | Call::FlushAll => {
                Cost::of_listing(PAGE_KEYS_MAX, 1)
            }
        };
        Some(cost)
    }

    /// Admits a command, and returns it with its ticket. A pipelined command waits as long as necessary.
    pub(super) async fn admit(
        &mut self,
        call: Call,
        words: &[Bytes],
        mut cost: Cost,
    ) -> Result<(Call, Ticket), Reply> {
        let is_pipelined = self.is_pipelined();
        if is_pipelined {
            cost.kind = Kind::Pipeline;
        }

        let frontend = &self.server.frontend;
        let caller = self.caller();
        let timeout = frontend.limits().request_timeout;
        if let Some(ticket) = frontend.admission().try_admit(caller.token_id(), cost, timeout) {
            return Ok((call, ticket));
        }

        // A parsed command takes several times the memory of its words.
        drop(call);

        let now = Instant::now();
        let admitted = async {
            if is_pipelined {
                Ok(frontend.admission().admit(caller.token_id(), cost, timeout).await)
            } else {
                frontend.admit(&caller, cost, now, now + timeout).await
            }
        };
        self.running = 1;
        let admitted = self.socket.during(pin!(admitted)).await;
        self.running = 0;

        match admitted {
            Ok(ticket) => Ok((self.server.parse(words, self.session.database)?, ticket)),
            Err(rejection) => {
                // `EXEC` ends its transaction even if it fails.
                if self.session.multi.is_open() {
                    self.session.multi = Multi::default();
                }
                Err(api_error_reply(rejection))
            }
        }
    }

    /// Waits until the next round of a run may start.
    pub(super) async fn admit_round(&mut self, run: &Run) -> Ticket {
        if run.concurrency() <= 1 {
            return Ticket::UNMETERED;
        }

        let frontend = &self.server.frontend;
        let cost = Cost::new(Kind::Pipeline, run.concurrency() * OPERATIONS_PER_CALL, 0);
        let client = self.caller().token_id();
        let admitted = frontend.admission().admit(client, cost, frontend.limits().request_timeout);
        self.socket.during(pin!(admitted)).await
    }

    /// Lets other requests run in the middle of a long pipeline. An open transaction holds memory, so it
    /// continues.
    pub(super) async fn pace_pipeline(&mut self) {
        if self.replies_in_turn >= COMMANDS_PER_TURN && !self.session.multi.is_open() {
            self.replies_in_turn = 0;
            let turn = Box::pin(self.server.frontend.admission().yield_to_requests());
            self.socket.during(pin!(turn)).await;
        }
    }

    /// Returns whether the current command was sent together with others. A transaction is one command.
    pub(super) fn is_pipelined(&self) -> bool {
        self.has_pending_input() || (self.replies_since_idle > 0 && !self.session.multi.is_open())
    }
}
