//! Serves the reads of simulated clients as a node's router does.

use std::collections::BTreeSet;
use std::time::Instant;

use bytes::Bytes;
use kvcore::GroupId;
use kvcore::partition::Record;
use kvcore::read_gate::ReadTicket;
use kvcore::routing::{RequestOptions, RouteError, reads};
use kvcore::transaction::runtime::{Observation, Runtime};
use kvcore::transaction::serve::{self, Cached, Store};
use placement::PartitionId;

use super::cluster::Error;
use super::router::{Call, Served};
use super::tasks::Task;
use crate::checker::journal as journals;
use crate::simulation::clients::{Attempt, Response};
use crate::simulation::profile::SECONDS;
use crate::simulation::report::Violation;
use crate::simulation::world::{Found, World};

/// A read can outlast its client, as it does on a paused node.
const READ_TIMEOUT: u64 = SECONDS / 2;

impl World {
    pub(crate) fn read_arrives(&mut self, node: usize, attempt: Attempt) {
        let request = &self.requests[attempt.request];
        let stored = &self.keys[request.key];
        let partition = stored.partition;
        let key = match stored.is_journal {
            true => journals::key(&stored.bytes, request.part),
            false => stored.bytes.clone(),
        };

        let is_scan = !stored.is_journal && self.rng.chance(60);
        let scanned: BTreeSet<_> = self.keys.iter().map(|key| key.partition).collect();
        // A deposed leader must reject a direct read.
        let direct = self.rng.chance(400);
        self.spawn(node, async move |task| {
            let options = RequestOptions { direct, deadline: task.after(READ_TIMEOUT) };
            let read = if is_scan {
                let scan = task.read_by_scan(&key, Vec::from_iter(scanned), options.deadline);
                scan.await.map_err(RouteError::WaitEnded)
            } else {
                task.read(partition, key.clone(), options).await
            };
            task.check(move |world| world.respond_to_read(attempt, &key, read));
        });
    }

    fn respond_to_read(
        &mut self,
        attempt: Attempt,
        key: &Bytes,
        read: Result<Option<Bytes>, RouteError<Error>>,
    ) -> Result<(), Violation> {
        let request = &self.requests[attempt.request];
        let invoked = request.invoked;
        let group = GroupId::of_partition(self.keys[request.key].partition);
        if read.is_ok() {
            self.i28_a_disputed_key_is_not_read(group, key, invoked)?;
        } else if self.oracle.disputed_since(group, key).is_some() {
            self.counters.disputed_reads += 1;
        }

        let response = match read {
            Ok(_) if self.wrong_rows.was_misread(key, invoked) => {
                self.counters.wrong_reads += 1;
                Response::NotApplied(None)
            }
            Ok(record) => {
                let record = record.map(Record::decode).transpose();
                let record = record.map_err(|error| Violation::new("codec", error.to_string()))?;
                Response::Read(record.map(|Record { version, value, .. }| Found { version, value }))
            }
            Err(RouteError::NotLeader(Some(leader))) => {
                Response::NotApplied(self.nodes.iter().position(|node| node.id == leader))
            }
            Err(_) => Response::NotApplied(None),
        };
        self.respond(attempt, response);
        Ok(())
    }
}

impl Task {
    pub(super) async fn read(
        &self,
        partition: PartitionId,
        key: Bytes,
        options: RequestOptions,
    ) -> Result<Option<Bytes>, RouteError<Error>> {
        let ticket = serve::try_begin_read(self, partition, options.deadline).await;
        if ticket.is_some()
            && let Ok(record) = self.serve_get((partition, ticket), &key, options.deadline).await
        {
            return Ok(record);
        }
        if !options.direct {
            let read = reads::read(self, partition, &key, options.deadline).await;
            return Ok(read.map_err(RouteError::WaitEnded)?.0);
        }

        match self.route_with(partition, Call::Get(key), options).await?.0 {
            Served::Get(record) => Ok(record),
            other => unreachable!("a get has returned {other:?}"),
        }
    }

    /// Serves a read on the node that it was routed to.
    pub(super) async fn serve_get(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Bytes>, kvcore::Rejection> {
        if let Some(ticket) = ticket
            && let Some(record) = self.read_from_memory(partition, key, ticket).await
        {
            return Ok(record);
        }
        serve::read_key(
            self,
            (partition, ticket),
            key,
            serve::lock_deadline(self, deadline),
            deadline,
        )
        .await
    }

    async fn read_from_memory(
        &self,
        partition: PartitionId,
        key: &[u8],
        ticket: ReadTicket,
    ) -> Option<Option<Bytes>> {
        let gate = self.gate(partition).ok()?;
        match serve::read_from_memory(self, &gate, partition, key, ticket).await.ok()? {
            Cached::Hit(record) => {
                self.observe(Observation::Read { keys: 1, is_leased: ticket.is_leased() });
                Some(record)
            }
            Cached::Miss => None,
        }
    }
}
