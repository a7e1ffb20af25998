//! The events in the world's queue, and what each of them runs.

use kvcore::cluster::ClusterCommand;
use kvcore::{Event, Generation, GroupId, LogIndex, ShardId, SyncId};

use super::World;
use crate::simulation::clients::{Attempt, Response};
use crate::simulation::event_log::log;
use crate::simulation::network::Envelope;
use crate::simulation::report::Violation;
use crate::simulation::transactions::TaskId;

/// A scheduled event of the simulation.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// A shard of a process runs a turn.
    Turn { node: usize, incarnation: u64, shard: ShardId },
    /// A message arrives.
    Arrival(Envelope),
    /// A sync completes.
    Synced { node: usize, incarnation: u64, sync: SyncId, through: u64 },
    /// The driver delivers an event to the core.
    Deliver { node: usize, incarnation: u64, event: Event<u64> },
    /// The driver reads log entries for a follower.
    Fetch { node: usize, incarnation: u64, group: GroupId, range: (LogIndex, LogIndex), bytes: u64 },
    /// The next chunk of a snapshot is due.
    Chunk { node: usize, incarnation: u64, group: GroupId, generation: Generation },
    /// The next step of a digest is due.
    Digest { node: usize, incarnation: u64, group: GroupId, index: LogIndex },
    /// The driver reads the wall clock, once a second.
    WallClock { node: usize, incarnation: u64 },
    /// A client starts its next request.
    ClientStartsRequest { client: usize },
    /// A request reaches a node.
    RequestArrives { node: usize, attempt: Attempt },
    /// A request that has waited reaches a node.
    DelayedRequestArrives { node: usize, attempt: Attempt },
    /// A client retries a request.
    ClientRetries { request: usize },
    /// A client's request times out.
    ClientTimesOut { request: usize },
    /// A response reaches its client.
    ResponseArrives { attempt: Attempt, response: Response },
    /// The watcher connects to a node.
    WatcherConnects,
    /// The clients of transactions start some requests.
    Burst,
    /// A task of a process may continue.
    Poll(TaskId),
    /// A paused process resumes. It handles its backlog in one turn, or with one turn per event.
    Resume { node: usize, incarnation: u64, one_by_one: bool },
    /// A node starts.
    Start { node: usize },
    /// A link is cut.
    Cut { from: usize, to: usize, until: u64 },
    /// A node's power fails.
    PowerFails { node: usize, downtime: u64 },
    /// The nemesis injects a fault.
    Nemesis,
    /// A late duplicate of an operator's command arrives.
    DuplicateCommand(ClusterCommand),
    /// The operator takes its next action.
    Operator,
    /// The operator who looks after the data takes its next action.
    DataOperator,
    /// The operator who upgrades the nodes takes its next action.
    Upgrade,
    /// A node's unreadable ranges become readable.
    ReadErrorsEnd { node: usize },
}

impl World {
    pub(in crate::simulation) fn dispatch(&mut self, sim_event: SimEvent) -> Result<(), Violation> {
        let Some(sim_event) = self.unless_paused(sim_event) else { return Ok(()) };
        log(self.now, format_args!("{sim_event:?}"));

        match sim_event {
            SimEvent::Turn { node, incarnation, shard } => {
                let due = self
                    .process(node, incarnation)
                    .and_then(|process| process.core.thread(shard).turn_at);
                if due.is_some_and(|at| at <= self.now) {
                    self.turn(node, shard)?;
                }
            }
            SimEvent::Arrival(envelope) => self.arrival(envelope)?,
            SimEvent::Synced { node, incarnation, sync, through } => {
                if self.process(node, incarnation).is_some() {
                    self.synced(node, sync, through);
                }
            }
            SimEvent::Deliver { node, incarnation, event } => {
                if self.process(node, incarnation).is_some() {
                    self.deliver(node, event);
                }
            }
            SimEvent::Fetch { node, incarnation, group, range: (low, high), bytes } => {
                if self.process(node, incarnation).is_some() {
                    let entries = self.nodes[node].disk.entries(group, low, high, bytes);
                    self.deliver(node, Event::EntriesFetched { group, low, entries });
                }
            }
            SimEvent::Chunk { node, incarnation, group, generation } => {
                if self.process(node, incarnation).is_some() {
                    self.chunk(node, group, generation);
                }
            }
            SimEvent::Digest { node, incarnation, group, index } => {
                if self.process(node, incarnation).is_some() {
                    self.continue_digest(node, group, index);
                }
            }
            SimEvent::WallClock { node, incarnation } => {
                if self.process(node, incarnation).is_some() {
                    self.read_wall_clock(node);
                }
            }
            SimEvent::ClientStartsRequest { client } => self.start_request(client),
            SimEvent::RequestArrives { node, attempt } => self.deliver_request(node, attempt),
            SimEvent::DelayedRequestArrives { node, attempt } => {
                self.request_arrives(node, attempt)
            }
            SimEvent::ClientRetries { request } => self.retry_request(request),
            SimEvent::ClientTimesOut { request } => self.time_out_request(request),
            SimEvent::ResponseArrives { attempt, response } => {
                self.response_arrives(attempt, response)?
            }
            SimEvent::WatcherConnects => self.watcher_connects(),
            SimEvent::Burst => self.start_burst(),
            SimEvent::Poll(task) => self.poll_task(task)?,
            SimEvent::Resume { node, incarnation, one_by_one } => {
                self.resume(node, incarnation, one_by_one)?;
            }
            SimEvent::Start { node } => self.start(node)?,
            SimEvent::Cut { from, to, until } => self.network.cut(from, to, until),
            SimEvent::PowerFails { node, downtime } => self.power_fails(node, downtime),
            SimEvent::Nemesis => self.nemesis(),
            SimEvent::DuplicateCommand(command) => self.duplicate_arrives(command),
            SimEvent::Operator => self.operator_step(),
            SimEvent::DataOperator => self.data_operator_step(),
            SimEvent::Upgrade => self.upgrade_step(),
            SimEvent::ReadErrorsEnd { node } => self.end_read_errors(node),
        }
        Ok(())
    }

    /// Appends the event to the backlog if its process is paused. Otherwise returns it.
    fn unless_paused(&mut self, sim_event: SimEvent) -> Option<SimEvent> {
        let node = match &sim_event {
            SimEvent::Turn { node, .. }
            | SimEvent::Deliver { node, .. }
            | SimEvent::Fetch { node, .. }
            | SimEvent::Chunk { node, .. }
            | SimEvent::Digest { node, .. }
            | SimEvent::WallClock { node, .. }
            | SimEvent::RequestArrives { node, .. }
            | SimEvent::DelayedRequestArrives { node, .. }
            | SimEvent::Poll(TaskId { node, .. }) => *node,
            SimEvent::Synced { node, incarnation, sync, through } => {
                // The kernel completes a sync even while the process is paused.
                let node = *node;
                let incarnation = *incarnation;
                if self.nodes[node].backlog.is_some() && self.process(node, incarnation).is_some() {
                    let deliver = |sync| SimEvent::Deliver {
                        node,
                        incarnation,
                        event: Event::Synced { sync },
                    };
                    let completed = self.complete_syncs(node, *sync, *through);
                    self.nodes[node].backlog.as_mut()?.extend(completed.into_iter().map(deliver));
                    return None;
                }
                node
            }
            SimEvent::Arrival(_)
            | SimEvent::ClientStartsRequest { .. }
            | SimEvent::ClientRetries { .. }
            | SimEvent::ClientTimesOut { .. }
            | SimEvent::ResponseArrives { .. }
            | SimEvent::WatcherConnects
            | SimEvent::Burst
            | SimEvent::Resume { .. }
            | SimEvent::Start { .. }
            | SimEvent::Cut { .. }
            | SimEvent::PowerFails { .. }
            | SimEvent::Nemesis
            | SimEvent::DuplicateCommand(_)
            | SimEvent::DataOperator
            | SimEvent::Upgrade
            | SimEvent::ReadErrorsEnd { .. }
            | SimEvent::Operator => return Some(sim_event),
        };

        match &mut self.nodes[node].backlog {
            Some(backlog) => {
                backlog.push_back(sim_event);
                None
            }
            None => Some(sim_event),
        }
    }
}
