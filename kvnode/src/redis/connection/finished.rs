//! Records finished commands in the metrics, the tokens' meters and the slow log.

use std::time::Instant;

use bytes::Bytes;
use kvredis::{Call, rejection};

use super::Connection;
use crate::frontend::auth::Caller;
use crate::observability::clients::slow::SlowEntry;
use crate::observability::clients::trace;
use crate::observability::metrics::RedisOperation;

impl Connection {
    /// Records commands that have run together. `name` is that of the first.
    pub(super) fn note_finished(
        &self,
        caller: &Caller,
        name: &Bytes,
        counts: &[(RedisOperation, usize)],
        started: Instant,
    ) {
        let frontend = &self.server.frontend;
        let took = started.elapsed();

        let mut commands = 0;
        for &(operation, count) in counts {
            frontend.metrics().redis.note(operation, count, took);
            commands += count;
        }
        frontend.activity().tokens.note(caller.token_id(), commands);

        if took >= frontend.limits().slow_request {
            frontend.activity().slow.record(|| {
                let operation =
                    format!("redis {}", rejection::name(std::slice::from_ref(name)).to_uppercase());
                let entry = SlowEntry::new(operation, took, &trace::take());
                let entry = entry.sent_by(caller.name(), self.session.address);
                SlowEntry {
                    operations: Some(commands).filter(|count| *count > 1).or(entry.operations),
                    ..entry
                }
            });
        }
    }
}

/// Adds a command's first key to its trace.
pub fn trace_key(call: &Call) {
    let key = match call.single_operation() {
        Some(operation) => Some(operation.key.clone()),
        None => call.key_uses().first().map(|first| Bytes::copy_from_slice(first.key)),
    };
    trace::update(|trace| trace.key = key);
}
