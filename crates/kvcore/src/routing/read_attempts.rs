//! Keeps a read's slow attempts running while the router tries other nodes.
//!
//! A busy leader responds once it has applied what was committed when the read arrived. A new attempt
//! would wait for later entries, so a read that is slower than the attempt timeout would never succeed.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use placement::NodeId;

use super::AttemptResult;
use crate::boxing::pin_in_place;
use crate::list::List;

/// The attempts in progress, at most one on each node.
pub(super) struct ReadAttempts<F> {
    running: List<(NodeId, Pin<Box<F>>)>,
}

impl<T, F: Future<Output = AttemptResult<T>>> ReadAttempts<F> {
    pub fn new() -> Self {
        Self { running: List::new() }
    }

    /// Starts an attempt on a node, unless one is in progress.
    pub fn start(&mut self, node: NodeId, attempt: impl FnOnce() -> F) {
        if self.running.iter().all(|(other, _)| *other != node) {
            self.running.push((node, pin_in_place(attempt)));
        }
    }

    /// Waits until the attempt on `awaited` ends, or another attempt succeeds.
    pub async fn wait(&mut self, awaited: NodeId) -> (NodeId, AttemptResult<T>) {
        poll_fn(|context| {
            for index in (0..self.running.len()).rev() {
                let (_, attempt) = &mut self.running[index];
                let Poll::Ready(result) = attempt.as_mut().poll(context) else { continue };

                let (node, _) = self.running.remove(index);
                if node == awaited || matches!(result, Ok(Ok(_))) {
                    return Poll::Ready((node, result));
                }
            }
            Poll::Pending
        })
        .await
    }
}
