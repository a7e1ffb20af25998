//! Passes the replies of a turn to the network threads in one batch.
//!
//! Waking a task from outside its runtime costs a system call and often a context switch. Waking it
//! from inside costs neither.

use kvcore::Reply;
use tokio::runtime::Handle;

use crate::core_handle::ReplyTo;
use crate::rpc::timings::WriteTimings;

/// Replies buffered until the end of the turn.
pub(super) struct Replies {
    runtime: Handle,
    waiting: Vec<(ReplyTo, Reply, Option<WriteTimings>)>,
}

impl Replies {
    /// Must be called inside the runtime of the network threads.
    pub fn new() -> Self {
        Self { runtime: Handle::current(), waiting: Vec::new() }
    }

    pub fn add(&mut self, to: ReplyTo, reply: Reply, timings: Option<WriteTimings>) {
        self.waiting.push((to, reply, timings));
    }

    /// Sends the replies.
    pub fn end_turn(&mut self) {
        let respond = |(to, reply, timings): (ReplyTo, _, _)| to.respond(reply, timings);
        if self.waiting.len() <= 1 {
            return self.waiting.drain(..).for_each(respond);
        }
        let empty = Vec::with_capacity(self.waiting.len());
        let replies = std::mem::replace(&mut self.waiting, empty);
        self.runtime.spawn(async move { replies.into_iter().for_each(respond) });
    }
}
