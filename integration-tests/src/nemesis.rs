//! Injects faults that are chosen from a seed: kills, pauses, shutdowns, power loss, disk stalls
//! and network faults. Some faults target the leader of a hot key.
//!
//! After each fault, the cluster must recover and serve again. Otherwise the run fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use kvapi::TransferRequest;
use placement::NodeName;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::task::JoinSet;

use crate::caller::{outcome_of, request_of};
use crate::churn::Churn;
use crate::cluster::{Cluster, Node, find_binary};
use crate::history::{Call, Operation, Outcome, RunClock};
use crate::hot_keys::{Freezes, HotKeys};
use crate::network::{LinkFault, Links, Outage, Packets};
use crate::power_cut::{Loss, lose_unsynced};
use crate::wait::{hold, wait_for};
use crate::wire::Connection;

/// Timeout of a graceful shutdown.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for the partitions of all hot keys to accept writes again.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of one probe write. It allows two round trips on the slowest network.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times a flapping network recovers.
const FLAPS: usize = 4;
/// Number of reads that are queued in the sockets of a paused node.
const LATE_READS: u32 = 24;
/// Timeout of these reads, which covers the time after the node resumes.
const LATE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first client ID of these reads.
const LATE_CLIENT_FIRST: u32 = 1000;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Fault {
    /// SIGKILL of a random node, which restarts after a while without its unsynced data.
    Kill,
    /// SIGKILL of a leader, which restarts immediately.
    KillLeader,
    /// SIGSTOP of a leader for longer than an election takes, with reads queued in its sockets.
    PauseLeader,
    /// Like [`Fault::PauseLeader`], for this many seconds. Stopping the clocks needs
    /// [own clocks](crate::cluster::ClusterOptions::has_own_clocks).
    Freeze { seconds: u64, stops_clocks: bool },
    /// SIGSTOP of a random node for about as long as leases and elections take.
    PauseBriefly,
    /// SIGSTOP of two nodes at the same time.
    PauseTwo,
    /// SIGTERM of a random node, which then restarts.
    Terminate,
    /// SIGKILL of all nodes, which restart without their unsynced data.
    PowerOff,
    /// The syncs of a random node block for a while.
    StallDisk,
    /// One or two leadership transfers for the partition of every hot key.
    Transfer,
    /// SIGTERM of a random node, which restarts with the other of the current and the previous
    /// release.
    ChangeVersion,
    /// All links of a leader are blocked for longer than an election takes. Needs [`Links`], but no
    /// privileges.
    CutLinks,
    /// A network fault around the zone of a leader.
    Network(NetworkFault),
}

/// A network fault around one zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NetworkFault {
    /// The zone is isolated.
    Zone,
    /// Connections that the zone opens are dead, while connections that it accepts work.
    Outbound,
    /// Connections that the zone accepts are dead, while connections that it opens work.
    Inbound,
    /// The zone can send packets, but receives none.
    SendOnly,
    /// The zone receives packets, but the packets that it sends are lost.
    ReceiveOnly,
    /// The zone is cut off from a second zone, while the third zone reaches both.
    Partial,
    /// One node of the zone is cut off from one other node.
    Pair,
    /// The zone is isolated repeatedly, each time for about as long as an election takes.
    Flapping,
    /// All links in the cluster lose 5% of their packets.
    Lossy,
    /// Packets to and from the zone are delayed and reordered, some by longer than a lease.
    Slow,
    /// The zone is isolated. Just before the network heals, a node in another zone loses power.
    Crash,
}

impl NetworkFault {
    pub const ALL: [Self; 11] = [
        Self::Zone,
        Self::Outbound,
        Self::Inbound,
        Self::SendOnly,
        Self::ReceiveOnly,
        Self::Partial,
        Self::Pair,
        Self::Flapping,
        Self::Lossy,
        Self::Slow,
        Self::Crash,
    ];
}

impl Fault {
    /// All kinds except network faults, cut links and version changes, which need a specially
    /// configured cluster.
    pub const ALL: [Self; 9] = [
        Self::Kill,
        Self::KillLeader,
        Self::PauseLeader,
        Self::PauseBriefly,
        Self::PauseTwo,
        Self::Terminate,
        Self::PowerOff,
        Self::StallDisk,
        Self::Transfer,
    ];
}

/// Injects faults into a cluster.
#[derive(Debug)]
pub struct Nemesis<'a> {
    cluster: &'a Cluster,
    links: Option<&'a Links>,
    freezes: Arc<Freezes>,
    random: SmallRng,
    kinds: Vec<Fault>,
    fault_counts: BTreeMap<Fault, usize>,
    faults_during_moves: usize,
    churn: Churn,
    /// The reads that were queued on paused nodes.
    late_reads: Vec<Operation>,
}

impl<'a> Nemesis<'a> {
    /// Creates a nemesis that injects faults of these kinds in random order.
    pub fn new(cluster: &'a Cluster, kinds: Vec<Fault>, random: SmallRng) -> Self {
        let churn = Churn::new(kinds.iter().any(|kind| matches!(kind, Fault::Network(_))));
        let (faulted, late_reads) = (BTreeMap::new(), Vec::new());
        Self {
            cluster,
            links: None,
            freezes: Arc::default(),
            random,
            kinds,
            fault_counts: faulted,
            faults_during_moves: 0,
            churn,
            late_reads,
        }
    }

    /// Enables [`Fault::CutLinks`].
    #[must_use]
    pub fn with_links(self, links: &'a Links) -> Self {
        Self { links: Some(links), ..self }
    }

    /// Announces its pauses of leaders in `freezes`.
    #[must_use]
    pub fn with_freezes(self, freezes: Arc<Freezes>) -> Self {
        Self { freezes, ..self }
    }

    /// Returns the number of faults that were injected while moves were in progress.
    pub fn faults_during_moves(&self) -> usize {
        self.faults_during_moves
    }

    /// Starts the next plan, and waits a random time for it to make progress.
    pub async fn start_plan(&mut self) -> anyhow::Result<()> {
        self.churn.start_next(self.cluster, &mut self.random).await?;
        self.hold_for(0..2000).await;
        Ok(())
    }

    /// Returns the number of injected faults of each kind.
    pub fn fault_counts(&self) -> &BTreeMap<Fault, usize> {
        &self.fault_counts
    }

    /// Returns the total number of injected faults.
    pub fn total(&self) -> usize {
        self.fault_counts.values().sum()
    }

    /// Finishes the current plan.
    pub async fn finish_plan(&mut self) -> anyhow::Result<()> {
        self.churn.finish_plan(self.cluster).await
    }

    /// Returns a summary line for each plan whose new replicas began to serve.
    pub fn plans(&self) -> &[String] {
        self.churn.summaries()
    }

    /// Returns the reads that were queued on paused nodes.
    pub fn into_late_reads(self) -> Vec<Operation> {
        self.late_reads
    }

    /// Injects one fault and waits until the cluster has recovered. No kind repeats until all kinds
    /// have been injected equally often.
    pub async fn inject_next(&mut self, keys: &HotKeys, clock: RunClock) -> anyhow::Result<()> {
        let count = |kind: &Fault| self.fault_counts.get(kind).copied().unwrap_or(0);
        let fewest = self.kinds.iter().map(count).min().unwrap_or(0);
        let due: Vec<Fault> =
            self.kinds.iter().copied().filter(|kind| count(kind) == fewest).collect();
        let Some(fault) = due.choose(&mut self.random).copied() else { return Ok(()) };
        self.faults_during_moves +=
            usize::from(self.churn.record_fault(self.cluster, &format!("{fault:?}")).await);
        *self.fault_counts.entry(fault).or_default() += 1;
        self.cluster.annotate_logs(&format!("{fault:?}"))?;
        self.inject(fault, keys, clock).await.with_context(|| format!("{fault:?}"))?;
        self.cluster.annotate_logs("over")?;
        self.cluster.wait_ready().await.with_context(|| format!("after {fault:?}"))?;
        self.wait_recovered(keys, 0).await.with_context(|| format!("after {fault:?}"))
    }

    async fn inject(
        &mut self,
        fault: Fault,
        keys: &HotKeys,
        clock: RunClock,
    ) -> anyhow::Result<()> {
        // A kill would hide that a node has already exited unexpectedly.
        self.cluster.nodes().iter().try_for_each(Node::check_running)?;
        let mut running = self.cluster.running();
        running.shuffle(&mut self.random);
        let (victim, other) = (running[0], running[1]);
        match fault {
            Fault::Kill => {
                self.cut_power(&[victim])?;
                self.hold_for(100..2500).await;
                self.cluster.node(victim).start()?;
            }
            Fault::KillLeader => {
                let leader = self.leader(keys).await?;
                self.cluster.node(leader).kill()?;
                self.cluster.node(leader).start()?;
            }
            Fault::PauseLeader => {
                let length = Duration::from_millis(self.random.random_range(2000..4500));
                self.pause_leader(keys, clock, Node::pause, length).await?;
            }
            Fault::Freeze { seconds, stops_clocks: false } => {
                self.pause_leader(keys, clock, Node::pause, Duration::from_secs(seconds)).await?;
            }
            Fault::Freeze { seconds, stops_clocks: true } => {
                let freezes = Arc::clone(&self.freezes);
                let _stopped = freezes.clocks.write().await;
                self.pause_leader(
                    keys,
                    clock,
                    Node::pause_with_clocks,
                    Duration::from_secs(seconds),
                )
                .await?;
                // Time synchronization corrects the wall clock soon after a machine resumes.
                self.cluster.nodes().iter().try_for_each(|node| node.clock()?.shift(0))?;
            }
            Fault::PauseBriefly => {
                self.cluster.node(victim).pause()?;
                self.hold_for(200..1500).await;
                self.cluster.node(victim).resume()?;
            }
            Fault::PauseTwo => {
                self.cluster.node(victim).pause()?;
                self.cluster.node(other).pause()?;
                self.hold_for(500..3000).await;
                self.cluster.node(other).resume()?;
                self.hold_for(0..300).await;
                self.cluster.node(victim).resume()?;
            }
            Fault::Terminate => {
                let (took, status) = self.cluster.node(victim).terminate(SHUTDOWN_DEADLINE).await?;
                ensure!(
                    status.success(),
                    "a node exited with {} after {took:?}",
                    launcher::describe_exit(status)
                );
                self.hold_for(0..500).await;
                self.cluster.node(victim).start()?;
            }
            Fault::ChangeVersion => {
                let node = self.cluster.node(victim);
                let previous = self.cluster.initial_binary();
                node.terminate(SHUTDOWN_DEADLINE).await?;
                let other = match node.binary() == previous {
                    true => find_binary("kvnode", "KVNODE")?,
                    false => previous.to_owned(),
                };
                node.set_binary(&other);
                node.start()?;
            }
            Fault::StallDisk => {
                let name = &self.cluster.node(victim).name;
                let shim = self.cluster.disk_shim().context("the cluster has no disk shim")?;
                shim.hold(name, true)?;
                self.hold_for(200..3000).await;
                shim.hold(name, false)?;
            }
            Fault::Transfer => self.transfer(keys).await?,
            Fault::CutLinks => {
                let links = self.links.context("the cluster has no proxies")?;
                let leader = self.leader(keys).await?;
                links.impair(self.cluster, leader, LinkFault::Blocked).await?;
                self.hold_for(1500..3000).await;
                links.heal();
            }
            Fault::Network(kind) => self.inject_network_fault(kind, keys, &running).await?,
            Fault::PowerOff => {
                self.cut_power(&running)?;
                running.iter().try_for_each(|node| self.cluster.node(*node).start())?;
            }
        }
        Ok(())
    }

    /// Kills nodes. If the disk shim tracks their syncs, also discards their unsynced data.
    fn cut_power(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        let nodes = nodes.iter().map(|node| self.cluster.node(*node));
        nodes.clone().try_for_each(|node| node.check_running().and_then(|()| node.kill()))?;
        for node in nodes.filter(|_| self.cluster.disk_shim().is_some()) {
            let loss = if self.random.random() { Loss::Tail } else { Loss::Sectors };
            lose_unsynced(&node.data_dir, loss, &mut self.random)?;
        }
        Ok(())
    }

    /// Injects a network fault for a while. The other two zones stay connected, and must accept
    /// writes during the fault if all their nodes are running.
    async fn inject_network_fault(
        &mut self,
        kind: NetworkFault,
        keys: &HotKeys,
        running: &[usize],
    ) -> anyhow::Result<()> {
        let cluster = self.cluster;
        let leader = self.leader(keys).await?;
        let faulted = &cluster.node(leader).zone;
        let queried = running.iter().find(|node| cluster.node(**node).zone != *faulted);
        let queried = *queried.context("there is one zone")?;
        cluster
            .annotate_logs(&format!("around {faulted}, asking {}", cluster.node(queried).name))?;
        let zone = cluster.hosts(|it| it.zone == *faulted)?;
        let rest = cluster.hosts(|it| it.zone != *faulted)?;
        let all = [&zone[..], &rest].concat();
        let healthy = Outage::default();
        let outage = match kind {
            NetworkFault::Zone | NetworkFault::Crash => Outage::cut(&zone, &rest)?,
            NetworkFault::Outbound => healthy.drop_packets(&zone, &rest, Packets::Dialled)?,
            NetworkFault::Inbound => healthy.drop_packets(&rest, &zone, Packets::Dialled)?,
            NetworkFault::SendOnly => healthy.drop_packets(&rest, &zone, Packets::All)?,
            NetworkFault::ReceiveOnly => healthy.drop_packets(&zone, &rest, Packets::All)?,
            NetworkFault::Partial => {
                let is_third =
                    |it: &Node| it.zone != *faulted && it.zone != cluster.node(queried).zone;
                Outage::cut(&zone, &cluster.hosts(is_third)?)?
            }
            NetworkFault::Pair => {
                Outage::cut(&[cluster.node(leader).host()?], &[cluster.node(queried).host()?])?
            }
            NetworkFault::Lossy => healthy.drop_packets(&all, &all, Packets::Percent(5))?,
            NetworkFault::Flapping => {
                for _ in 0..FLAPS {
                    let outage = Outage::cut(&zone, &rest)?;
                    self.hold_for(300..1800).await;
                    outage.heal()?;
                    self.hold_for(100..1000).await;
                }
                Outage::cut(&zone, &rest)?
            }
            NetworkFault::Slow => {
                let by = Duration::from_millis(20 << self.random.random_range(0..6));
                cluster.annotate_logs(&format!("by {by:?}"))?;
                healthy.delay(&zone, &rest, by).await?.delay(&rest, &zone, by).await?
            }
        };
        self.hold_for(1500..7000).await;
        if cluster.nodes().iter().all(|it| it.is_started() || it.zone == *faulted) {
            self.wait_recovered(keys, queried).await?;
        }
        if matches!(kind, NetworkFault::Pair | NetworkFault::Partial)
            && cluster.nodes().iter().all(Node::is_started)
        {
            self.wait_relayed(keys, leader).await?;
        }
        if kind == NetworkFault::Crash {
            self.cut_power(&[queried])?;
            cluster.node(queried).start()?;
        }
        ensure!(outage.heal()? > 0, "the network fault affected no packets");
        Ok(())
    }

    /// Waits until a partially connected node serves through a relay, and `status` reports the
    /// broken link on every node.
    async fn wait_relayed(&self, keys: &HotKeys, node: usize) -> anyhow::Result<()> {
        self.wait_recovered(keys, node).await?;
        for queried in self.cluster.running() {
            wait_for("the advice to fix the network", RECOVERY_DEADLINE, async || {
                let status =
                    self.cluster.status(queried).await.map_err(|error| format!("{error:#}"))?;
                let hint = status.hint.unwrap_or_default();
                hint.starts_with("fix the network between").then_some(()).ok_or(hint)
            })
            .await?;
        }
        Ok(())
    }

    /// Requests leadership transfers to random nodes. A request may be rejected, for example after
    /// a leader change. Errors are ignored, because only the clients' histories matter.
    async fn transfer(&mut self, keys: &HotKeys) -> anyhow::Result<()> {
        for key in keys.current() {
            let partition = self.cluster.locate(0, key.as_bytes()).await?.partition;
            for _ in 0..self.random.random_range(1..=2) {
                let to = *self
                    .cluster
                    .running()
                    .choose(&mut self.random)
                    .context("no node is running")?;
                let to = NodeName::parse(&self.cluster.node(to).name)?;
                let request = TransferRequest { partition, to };
                let _ = self.cluster.client().transfer(&request).await;
            }
        }
        Ok(())
    }

    /// Pauses a leader until its successors have accepted writes. Queues reads in its sockets
    /// before resuming it, so that the stale leader handles them first.
    async fn pause_leader(
        &mut self,
        keys: &HotKeys,
        clock: RunClock,
        pause: fn(&Node) -> anyhow::Result<()>,
        length: Duration,
    ) -> anyhow::Result<()> {
        let leader = self.leader(keys).await?;
        let node = self.cluster.node(leader);
        let mut led = Vec::new();
        for (slot, key) in keys.current().into_iter().enumerate() {
            let located = self.cluster.locate(leader, key.as_bytes()).await?;
            if located.leader.is_some_and(|hint| hint.name.as_str() == node.name) {
                led.push(slot);
            }
        }
        let mut waiting = Vec::new();
        for _ in 0..LATE_READS {
            waiting.push(Connection::open(&node.client_address()).await?);
        }
        self.freezes.begin(|| pause(node))?;
        hold(length).await;
        let mut readers = JoinSet::new();
        for (number, mut connection) in (0..).zip(waiting) {
            let Some(slot) = led.choose(&mut self.random) else { break };
            let key = keys.draw(*slot);
            let request = request_of(key.as_bytes(), Call::Get).bytes(&node.client_address());
            let client = LATE_CLIENT_FIRST + number;
            let called = clock.now();
            connection.send(&request).await?;
            readers.spawn(async move {
                let reply = tokio::time::timeout(LATE_TIMEOUT, connection.receive(false)).await;
                let outcome = match reply {
                    Ok(Ok(reply)) => outcome_of(Call::Get, &reply)?,
                    Ok(Err(_)) | Err(_) => Outcome::Unknown,
                };
                let returned = clock.now();
                let node = leader;
                let call = Call::Get;
                anyhow::Ok(Operation { client, node, key, call, outcome, called, returned })
            });
        }
        node.resume()?;
        while let Some(read) = readers.join_next().await {
            self.late_reads.push(read??);
        }
        Ok(())
    }

    /// Returns the leader of a random hot key.
    async fn leader(&mut self, keys: &HotKeys) -> anyhow::Result<usize> {
        let current = keys.current();
        let key = current.choose(&mut self.random).map_or("", String::as_str);
        wait_for("a running leader", RECOVERY_DEADLINE, async || {
            match self.cluster.leader_of(0, key.as_bytes()).await {
                Ok(leader) if self.cluster.node(leader).is_started() => Ok(leader),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    /// Waits until the partition of every hot key has accepted a write through `node`. The writes
    /// use separate probe keys.
    async fn wait_recovered(&self, keys: &HotKeys, node: usize) -> anyhow::Result<()> {
        let mut caller = crate::caller::Caller::new(&self.cluster.addresses());
        for key in keys.current() {
            let partition = self.cluster.locate(0, key.as_bytes()).await?.partition;
            let probe = crate::measure::key_in(partition, self.cluster.partitions(), "probe");
            let what = format!("a write to partition {partition}");
            wait_for(&what, RECOVERY_DEADLINE, async || {
                let result = caller.call(node, probe.as_bytes(), Call::Put(1), PROBE_TIMEOUT).await;
                match result.map_err(|error| format!("{error:#}"))? {
                    result if matches!(result.outcome, Outcome::Written(_)) => Ok(()),
                    result => Err(result.reason),
                }
            })
            .await?;
        }
        Ok(())
    }

    async fn hold_for(&mut self, milliseconds: std::ops::Range<u64>) {
        let drawn = self.random.random_range(milliseconds);
        hold(Duration::from_millis(drawn)).await;
    }
}
