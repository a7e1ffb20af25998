//! The process lifecycle: start, pause, resume and crash.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvcore::decisions::bootstrap;
use kvcore::{ClusterClock, Core, CoreConfig, Event, Shards};

use super::cores::Cores;
use super::node::Process;
use super::profile::SECONDS;
use super::report::Violation;
use super::rng::Rng;
use super::transactions::ProcessTransactions;
use super::world::{SimEvent, World};

impl World {
    /// Pauses a process for `length`, as SIGSTOP does.
    pub fn pause(&mut self, node: usize, length: u64, one_by_one: bool) {
        if !self.nodes[node].is_running() {
            return;
        }
        self.counters.pauses += 1;
        self.nodes[node].backlog = Some(VecDeque::new());
        let incarnation = self.nodes[node].incarnation;
        self.after(length, SimEvent::Resume { node, incarnation, one_by_one });
    }

    pub(super) fn resume(
        &mut self,
        node: usize,
        incarnation: u64,
        one_by_one: bool,
    ) -> Result<(), Violation> {
        if self.nodes[node].incarnation != incarnation {
            return Ok(());
        }
        let Some(backlog) = self.nodes[node].backlog.take() else { return Ok(()) };
        self.resume_clocks(node);
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        let shards = process.core.shards;
        shards.all().for_each(|shard| process.core.thread(shard).turn_at = None);
        for sim_event in backlog {
            // Turns that were due during the pause are skipped. The next turn sees all queued
            // events.
            self.dispatch(sim_event)?;
            if one_by_one {
                shards.all().try_for_each(|shard| self.turn(node, shard))?;
            }
        }
        shards.all().for_each(|shard| self.schedule_turn(node, shard, 0));
        Ok(())
    }

    /// Returns a node's process if it is still the given incarnation.
    pub(super) fn process(&mut self, node: usize, incarnation: u64) -> Option<&mut Process> {
        let node = &mut self.nodes[node];
        node.process.as_mut().filter(|_| node.incarnation == incarnation)
    }

    /// Starts a node, unless it is already running or must stay down.
    ///
    /// # Errors
    /// If the state on its disk violates an invariant.
    pub fn start(&mut self, number: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[number];
        if node.process.is_some() || (node.lost && !node.has_returned) || self.now < node.down_until
        {
            return Ok(());
        }
        if node.disk.metadata.fence.is_some() || node.disk.metadata.is_outdated {
            return Ok(());
        }

        self.check_disk_level(number)?;
        self.boot_wall_clock(number);
        let node = &mut self.nodes[number];
        node.incarnation += 1;
        let mut rng =
            Rng::new(self.setup.seed ^ ((number as u64) << 48) ^ (node.incarnation << 32));
        let identity = node.disk.metadata.start(rng.draw());
        let shards = u8::try_from(rng.within(&self.setup.shards)).ok();
        let shards = shards.and_then(|count| Shards::try_from(count).ok()).expect("a few shards");
        let incarnation = identity.incarnation;
        node.backlog = None;

        let clock = Arc::<ClusterClock>::default();
        let config = CoreConfig {
            node: node.id,
            identity,
            settings: self.setup.settings.clone(),
            faults: self.setup.faults,
            now: node.clock.local(self.now),
            unix_ms: node.wall_ms(self.now),
            clock: Arc::clone(&clock),
            logger: None,
        };

        let boot = node.disk.boot();
        let has_view = boot.view.is_some();
        let mut effects = Vec::new();
        let core = Cores::new(shards, Core::boot_shards(&config, shards, boot, &mut effects));
        node.process = Some(Process {
            core,
            incarnation,
            admitted_peers: BTreeMap::new(),
            clock,
            eviction: Default::default(),
            free_space: Default::default(),
            gates: BTreeMap::new(),
            sync_ends: self.now,
            syncs: Default::default(),
            incoming_snapshots: BTreeMap::new(),
            rebuilds: BTreeMap::new(),
            rebuilt: Default::default(),
            digests: Vec::new(),
            epoch: 0,
            observed: BTreeMap::new(),
            transactions: ProcessTransactions::default(),
        });

        self.record_trace(1, &[number as u64]);
        self.execute_effects(number, effects)?;
        match self.histories.is_some() {
            true => self.record_contents(number),
            false => self.audit_start(number)?,
        }

        let has_returned = self.nodes[number].has_returned;
        if !has_view || has_returned {
            // An initial node gets the bootstrap state until its view is durable. A spare or a
            // returning lost node gets the current cluster state.
            let is_initial_node =
                bootstrap::check_offer(self.nodes[number].id, &self.initial_state, None).is_ok();
            let view = if is_initial_node && !has_returned {
                Arc::clone(&self.initial_state)
            } else {
                self.oracle.cluster().cloned().unwrap_or_else(|| Arc::clone(&self.initial_state))
            };
            self.deliver(number, Event::AdoptView(view));
        }

        self.read_wall_clock(number);
        for shard in shards.all() {
            self.schedule_turn(number, shard, 0);
        }
        Ok(())
    }

    /// Delivers the wall clock time to a node's core, checks for evictions and sweeps what
    /// transactions have left behind. Repeats every second.
    pub(super) fn read_wall_clock(&mut self, number: usize) {
        let unix_ms = self.nodes[number].wall_ms(self.now);
        self.deliver(number, Event::WallClock { unix_ms });
        self.disturb_wall_clock(number);
        self.measure_health(number);
        self.check_evictions(number);
        self.sweep_transactions(number);
        let incarnation = self.nodes[number].incarnation;
        self.after(SECONDS, SimEvent::WallClock { node: number, incarnation });
    }

    /// Crashes a process, keeping the first `kept` unsynced batches. The node restarts after
    /// `downtime`.
    pub fn crash(&mut self, number: usize, kept: usize, downtime: u64) {
        let node = &mut self.nodes[number];
        let Some(process) = node.process.take() else { return };
        self.counters.snapshots_broken_off += process.incoming_snapshots.len() as u64;
        self.transactions.tasks.cancel(number);
        node.backlog = None;
        node.incarnation += 1;
        self.counters.crashes += 1;
        if node.disk.crash(kept) {
            self.counters.crashes_with_loss += 1;
        }
        self.resume_clocks(number);
        let lost: Vec<u64> = self
            .pending_requests
            .iter()
            .filter(|(_, it)| it.node == number)
            .map(|(id, _)| *id)
            .collect();
        for request in lost {
            let pending = self.pending_requests.remove(&request).expect("it was found");
            self.connection_lost(&pending);
        }
        self.record_trace(2, &[number as u64, kept as u64]);
        self.after(downtime, SimEvent::Start { node: number });
    }

    /// Kills a process. All its writes survive.
    pub fn kill(&mut self, number: usize, downtime: u64) {
        self.crash(number, usize::MAX, downtime);
    }

    /// Cuts a node's power, which loses a random suffix of its unsynced batches.
    pub fn power_fails(&mut self, number: usize, downtime: u64) {
        let unsynced = self.nodes[number].disk.unsynced();
        let kept = self.rng.index(unsynced + 1);
        self.crash(number, kept, downtime);
    }
}
