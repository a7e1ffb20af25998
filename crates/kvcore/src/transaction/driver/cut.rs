//! Drives a [`CutCoordinator`].

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use futures_util::future::{BoxFuture, FutureExt};
use futures_util::stream::{FuturesUnordered, StreamExt};
use placement::PartitionId;

use super::{CallError, Cluster, cleanup};
use crate::partition::WriteOutcome;
use crate::partition::transaction::CutId;
use crate::transaction::cut::{CutAction, CutCoordinator};
use crate::transaction::runtime::{Observation, millis};

/// Maximum concurrent steps of one cut.
const CONCURRENCY_MAX: usize = 1024;

/// The end of a step of a cut.
enum Completion<E> {
    Response(PartitionId, Result<WriteOutcome, E>),
    Drained(PartitionId, Result<(), E>),
    Released,
}

/// Makes one attempt to cut at least one partition, with holds that lapse after `timeout`.
///
/// # Errors
/// The partition that has failed, with the first error of any call.
pub async fn take_cut<C: Cluster>(
    cluster: &C,
    id: CutId,
    partitions: &[PartitionId],
    (timeout, is_instant): (Duration, bool),
    deadline: Instant,
) -> Result<(), (PartitionId, Option<C::Error>)> {
    let deadline = deadline.min(cluster.now() + timeout);
    let hold = (millis(timeout), is_instant);
    let (mut coordinator, actions) =
        CutCoordinator::start(id, partitions.iter().copied(), hold, cluster.faults());

    let mut actions = VecDeque::from(actions);
    let mut pending = FuturesUnordered::new();
    let mut first_error = None;
    let mut finished = Err(partitions[0]);
    loop {
        while pending.len() < CONCURRENCY_MAX
            && let Some(action) = actions.pop_front()
        {
            let step: BoxFuture<'_, _> = match action {
                CutAction::Send { partition, command } => {
                    let response = cluster.send(partition, command, deadline);
                    Box::pin(response.map(move |it| Completion::Response(partition, it)))
                }
                CutAction::Drain { partition } => {
                    cluster.observe(Observation::CutDrains);
                    let drained = cleanup::drain(cluster, partition, deadline);
                    Box::pin(drained.map(move |it| Completion::Drained(partition, it)))
                }
                CutAction::Release { partition, command } => {
                    let released = cleanup::release(cluster, partition, command);
                    Box::pin(released.map(|()| Completion::Released))
                }
                CutAction::Finish(result) => {
                    finished = result;
                    continue;
                }
            };
            pending.push(step);
        }

        let next_actions = match pending.next().await {
            Some(Completion::Response(partition, Ok(outcome))) => {
                coordinator.on_response(partition, Ok(outcome))
            }
            Some(Completion::Response(partition, Err(error))) => {
                let kind = error.kind();
                first_error.get_or_insert(error);
                coordinator.on_response(partition, Err(kind))
            }
            Some(Completion::Drained(partition, Ok(_))) => coordinator.on_drained(partition, true),
            Some(Completion::Drained(partition, Err(error))) => {
                first_error.get_or_insert(error);
                coordinator.on_drained(partition, false)
            }
            Some(Completion::Released) => Vec::new(),
            None => return finished.map_err(|partition| (partition, first_error)),
        };
        actions.extend(next_actions);
    }
}
