//! Processes: started, stopped for a while, ended with what was durable.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvcore::decisions::bootstrap;
use kvcore::{ClusterClock, Core, CoreConfig, Event, Shards};

use super::cores::Cores;
use super::node::Process;
use super::profile::SECONDS;
use super::report::Violation;
use super::rng::Rng;
use super::world::{Happening, World};

impl World {
    /// Stops a process for a while.
    pub fn pause(&mut self, node: usize, length: u64, one_by_one: bool) {
        if !self.nodes[node].is_running() {
            return;
        }
        self.counters.pauses += 1;
        self.nodes[node].backlog = Some(VecDeque::new());
        let incarnation = self.nodes[node].incarnation;
        self.after(length, Happening::Resume { node, incarnation, one_by_one });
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
        let Some(process) = &mut self.nodes[node].process else { return Ok(()) };
        let shards = process.core.shards;
        shards.all().for_each(|shard| process.core.thread(shard).turn_at = None);
        for happening in backlog {
            // The turn that it slept through is the next one, which sees all its mail.
            self.happens(happening)?;
            if one_by_one {
                shards.all().try_for_each(|shard| self.turn(node, shard))?;
            }
        }
        shards.all().for_each(|shard| self.schedule_turn(node, shard, 0));
        Ok(())
    }

    /// The process of a node, if it is still the one that something was meant for.
    pub(super) fn process(&mut self, node: usize, incarnation: u64) -> Option<&mut Process> {
        let node = &mut self.nodes[node];
        node.process.as_mut().filter(|_| node.incarnation == incarnation)
    }

    /// Starts a node, unless it runs.
    ///
    /// # Errors
    /// The invariant that what is on its disk breaks.
    pub fn start(&mut self, number: usize) -> Result<(), Violation> {
        let node = &mut self.nodes[number];
        if node.process.is_some() || (node.lost && !node.returns) || self.now < node.down_until {
            return Ok(());
        }
        if node.disk.notes.fence.is_some() || node.disk.notes.is_outdated {
            return Ok(());
        }
        node.incarnation += 1;
        let mut rng =
            Rng::new(self.setup.seed ^ ((number as u64) << 48) ^ (node.incarnation << 32));
        let provenance = node.disk.notes.start(rng.draw());
        let shards = u8::try_from(rng.within(&self.setup.shards)).ok();
        let shards = shards.and_then(|it| Shards::try_from(it).ok()).expect("a few shards");
        let incarnation = provenance.incarnation;
        node.backlog = None;
        let clock = Arc::<ClusterClock>::default();
        let config = CoreConfig {
            node: node.id,
            provenance,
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
            met: BTreeMap::new(),
            clock,
            eviction: Default::default(),
            gates: BTreeMap::new(),
            sync_ends: self.now,
            copying: BTreeMap::new(),
            epoch: 0,
            seen: BTreeMap::new(),
        });
        self.note(1, &[number as u64]);
        self.carry_out_all(number, effects)?;
        match self.histories.is_some() {
            true => self.note_holdings(number),
            false => self.audit_start(number)?,
        }
        let returns = self.nodes[number].returns;
        if !has_view || returns {
            // A founder is told until its view is durable; a spare learns where the cluster is, and who was away for
            // long what has become of it.
            let is_founder =
                bootstrap::check_offer(self.nodes[number].id, &self.founding, None).is_ok();
            let view = if is_founder && !returns {
                Arc::clone(&self.founding)
            } else {
                self.oracle.cluster().cloned().unwrap_or_else(|| Arc::clone(&self.founding))
            };
            self.tell(number, Event::AdoptView(view));
        }
        self.read_wall_clock(number);
        shards.all().for_each(|shard| self.schedule_turn(number, shard, 0));
        Ok(())
    }

    /// Tells a core what its node's wall clock shows, from now on every second.
    pub(super) fn read_wall_clock(&mut self, number: usize) {
        let unix_ms = self.nodes[number].wall_ms(self.now);
        self.tell(number, Event::WallClock { unix_ms });
        self.look_for_evictions(number);
        let incarnation = self.nodes[number].incarnation;
        self.after(SECONDS, Happening::WallClock { node: number, incarnation });
    }

    /// Ends a process; `kept` of its unsynced batches survive. It starts again after a while.
    pub fn crash(&mut self, number: usize, kept: usize, downtime: u64) {
        let node = &mut self.nodes[number];
        let Some(process) = node.process.take() else { return };
        self.counters.snapshots_broken_off += process.copying.len() as u64;
        node.backlog = None;
        node.incarnation += 1;
        self.counters.crashes += 1;
        if node.disk.crash(kept) {
            self.counters.crashes_with_loss += 1;
        }
        let lost: Vec<u64> =
            self.asked.iter().filter(|(_, it)| it.node == number).map(|(id, _)| *id).collect();
        for request in lost {
            let asked = self.asked.remove(&request).expect("it was found");
            self.connection_lost(&asked);
        }
        self.note(2, &[number as u64, kept as u64]);
        self.after(downtime, Happening::Start { node: number });
    }

    /// Ends a process whose writes survive.
    pub fn kill(&mut self, number: usize, downtime: u64) {
        self.crash(number, usize::MAX, downtime);
    }

    /// Fails a node's power: a random suffix of what it has not synced is lost.
    pub fn power_fails(&mut self, number: usize, downtime: u64) {
        let unsynced = self.nodes[number].disk.unsynced();
        let kept = self.rng.index(unsynced + 1);
        self.crash(number, kept, downtime);
    }
}
