//! Peer admission. As in the server's transport, processes complete a handshake before they
//! exchange messages, and stop when they are fenced.

use std::collections::BTreeMap;

use kvcore::Event;
use kvcore::identity::{
    Fence, HandshakeOutcome, HandshakeSide, IdentityState, Incarnation, Introduction, Lineage,
    OperatorDecisions, Verdict, classify_peer, has_majority,
};
use kvcore::storage::StoreError;
use placement::NodeId;

use super::network::Envelope;
use super::report::Violation;
use super::world::{SimEvent, World};

/// The state that a node keeps outside its store.
#[derive(Clone, Debug, Default)]
pub struct NodeMetadata {
    /// The history of the node's starts.
    pub lineage: Lineage,
    /// The operator's decisions about fences.
    pub decisions: OperatorDecisions,
    /// The last admitted incarnation of each peer, and its machine.
    pub admitted: BTreeMap<NodeId, (Incarnation, usize)>,
    /// The reason why the node must not run, if any.
    pub fence: Option<Fence>,
    /// Whether a leader found that this node has lost log entries.
    pub is_outdated: bool,
}

impl NodeMetadata {
    /// Records a start.
    pub fn start(&mut self, random: u64) -> IdentityState {
        let admitted = self.admitted.iter().map(|(node, (it, _))| (*node, *it)).collect();
        IdentityState {
            incarnation: self.lineage.start(random),
            admitted,
            decisions: self.decisions.clone(),
        }
    }
}

impl World {
    /// Returns the machine that `from` dials to reach `node`.
    pub(super) fn address_of(&self, from: usize, node: NodeId) -> Option<usize> {
        let admitted =
            self.nodes[from].disk.metadata.admitted.get(&node).map(|(_, machine)| *machine);
        admitted.filter(|machine| self.nodes[*machine].id == node).or_else(|| self.number_of(node))
    }

    /// Returns whether two machines are running and can reach each other.
    pub(super) fn are_connected(&self, one: usize, other: usize) -> bool {
        self.nodes[one].is_running()
            && self.nodes[other].is_running()
            && !self.network.is_cut(one, other, self.now)
            && !self.network.is_cut(other, one, self.now)
    }

    /// Delivers an event to a core. If the process is paused, appends the event to its backlog.
    pub(super) fn deliver_in_order(&mut self, number: usize, event: Event<u64>) {
        let node = &mut self.nodes[number];
        let incarnation = node.incarnation;
        match &mut node.backlog {
            Some(backlog) => {
                backlog.push_back(SimEvent::Deliver { node: number, incarnation, event })
            }
            None => self.deliver(number, event),
        }
    }

    /// Returns whether the receiver accepts a message from this sender, performing a handshake if
    /// needed.
    pub(super) fn is_admitted(&mut self, envelope: &Envelope) -> Result<bool, Violation> {
        let from = envelope.from;
        let to = envelope.to;
        if self.incarnation_of(from) != Some(envelope.incarnation) {
            // The sending process has exited. Its messages are delivered until a successor is
            // admitted.
            let admitted = self.nodes[to].disk.metadata.admitted.get(&self.nodes[from].id);
            let is_superseded = admitted.is_some_and(|(it, _)| *it != envelope.incarnation);
            return Ok(!is_superseded
                && (self.histories.is_none()
                    || self.has_admitted(to, from, envelope.incarnation)));
        }
        // A handshake needs both directions of the link. Only runs with copied disks enforce that,
        // so that one-way cuts still let messages through in the other runs.
        if self.histories.is_some()
            && !self.has_admitted(to, from, envelope.incarnation)
            && !self.are_connected(from, to)
        {
            return Ok(false);
        }
        self.handshake(from, to)
    }

    fn incarnation_of(&self, number: usize) -> Option<Incarnation> {
        self.nodes[number].process.as_ref().map(|process| process.incarnation)
    }

    fn has_admitted(&self, local: usize, remote: usize, incarnation: Incarnation) -> bool {
        let process = self.nodes[local].process.as_ref();
        process
            .is_some_and(|it| it.admitted_peers.get(&self.nodes[remote].id) == Some(&incarnation))
    }

    /// Returns whether a machine knows only an earlier process of a running peer.
    pub(super) fn has_missed_restart(&self, number: usize, peer: NodeId) -> bool {
        let admitted = self.nodes[number].disk.metadata.admitted.get(&peer);
        admitted.is_some_and(|(known, machine)| {
            self.incarnation_of(*machine).is_some_and(|running| running != *known)
        })
    }

    /// Returns whether each of two processes has admitted the other.
    pub(super) fn are_mutually_admitted(&self, one: usize, other: usize) -> bool {
        let has_admitted = |local, remote| {
            self.incarnation_of(remote).is_some_and(|it| self.has_admitted(local, remote, it))
        };
        has_admitted(one, other) && has_admitted(other, one)
    }

    /// Performs a handshake, unless the processes have already admitted each other. Returns whether
    /// they may exchange messages.
    pub(super) fn handshake(&mut self, dialer: usize, acceptor: usize) -> Result<bool, Violation> {
        if self.nodes[dialer].id == self.nodes[acceptor].id {
            return Ok(false);
        }
        if self.are_mutually_admitted(dialer, acceptor) {
            return Ok(true);
        }
        let local_introduction = self.introduction(dialer, acceptor);
        let remote_introduction = self.introduction(acceptor, dialer);
        let local = HandshakeSide {
            introduction: &local_introduction,
            verdict: self.verdict(dialer, acceptor, &local_introduction),
        };
        let remote = HandshakeSide {
            introduction: &remote_introduction,
            verdict: self.verdict(acceptor, dialer, &remote_introduction),
        };
        let outcomes = [
            (dialer, acceptor, HandshakeOutcome::of(local, remote, true)),
            (acceptor, dialer, HandshakeOutcome::of(remote, local, false)),
        ];
        let mut is_admitted = true;
        for (number, peer, outcome) in outcomes {
            is_admitted &= outcome == HandshakeOutcome::Admit;
            match outcome {
                HandshakeOutcome::Admit => self.admit(number, peer),
                HandshakeOutcome::Reject(_) => {}
                HandshakeOutcome::Stop(fence) => self.fence(number, fence)?,
            }
        }
        Ok(is_admitted)
    }

    fn introduction(&self, local: usize, peer: usize) -> Introduction {
        let node = &self.nodes[local];
        let view = self.view_of(local);
        let incarnation = self.incarnation_of(local).unwrap_or_default();
        let is_connected = |id| {
            self.address_of(local, id).is_some_and(|it| {
                self.are_mutually_admitted(local, it) && self.are_connected(local, it)
            })
        };
        let admitted = node.disk.metadata.admitted.get(&self.nodes[peer].id).map(|(it, _)| *it);
        Introduction {
            incarnation,
            admitted,
            has_majority: view
                .as_ref()
                .is_some_and(|view| has_majority(view, node.id, is_connected)),
            recoveries: view.map(|view| view.group0_recoveries()).unwrap_or_default(),
            decisions: node.disk.metadata.decisions.clone(),
        }
    }

    fn verdict(&self, local: usize, peer: usize, local_introduction: &Introduction) -> Verdict {
        let includes = local_introduction
            .admitted
            .is_some_and(|it| self.nodes[peer].disk.metadata.lineage.includes(it));
        let responds = |machine| {
            self.incarnation_of(machine) == local_introduction.admitted
                && self.are_connected(local, machine)
        };
        let predecessor = self.nodes[local].disk.metadata.admitted.get(&self.nodes[peer].id);
        let is_twin = predecessor.is_some_and(|(_, it)| responds(*it));
        match classify_peer(
            local_introduction.admitted,
            self.incarnation_of(peer).unwrap_or_default(),
            includes,
        ) {
            Verdict::New if is_twin => Verdict::Duplicate,
            verdict => verdict,
        }
    }

    fn admit(&mut self, local: usize, peer: usize) {
        let node = self.nodes[peer].id;
        let incarnation = self.incarnation_of(peer).unwrap_or_default();
        let before = self.nodes[local].disk.metadata.admitted.insert(node, (incarnation, peer));
        if let Some(process) = &mut self.nodes[local].process {
            process.admitted_peers.insert(node, incarnation);
        }
        if before.is_none_or(|(before, _)| before != incarnation) {
            self.counters.successors_admitted += u64::from(before.is_some());
            self.deliver_in_order(local, Event::PeerAdmitted { node, incarnation });
        }
    }

    /// Stops a node until an operator unfences it. Without copied disks, only an evicted node that
    /// returns may be fenced.
    pub(super) fn fence(&mut self, number: usize, fence: Fence) -> Result<(), Violation> {
        if self.histories.is_none() && !matches!(fence, Fence::Evicted { .. }) {
            return Err(Violation::new(
                "histories",
                format!("n{number} is fenced: {fence:?}; {}", self.dump_state()),
            ));
        }
        if self.nodes[number].process.is_none() {
            return Ok(());
        }
        match fence {
            Fence::Rejected { .. } => self.counters.copies_rejected += 1,
            Fence::LeftOut { .. } => self.counters.nodes_left_out += 1,
            Fence::Rival { .. } => self.counters.rivals_stopped += 1,
            Fence::Evicted { .. } => {}
        }
        let shares = |peer: &usize| {
            let recoveries =
                self.view_of(*peer).map(|view| view.group0_recoveries()).unwrap_or_default();
            self.are_mutually_admitted(number, *peer)
                && self.are_connected(number, *peer)
                && self.nodes[*peer].disk.metadata.decisions.shares_fence(&fence, &recoveries)
        };
        let notified: Vec<usize> = (0..self.nodes.len()).filter(shares).collect();
        self.nodes[number].disk.metadata.fence = Some(fence.clone());
        self.kill(number, 0);
        notified.into_iter().try_for_each(|peer| self.fence(peer, fence.clone()))
    }

    /// Handles a store error. The only legal one is lost log entries on a restored disk, which
    /// stops the node permanently.
    pub(super) fn store_failed(
        &mut self,
        number: usize,
        error: &StoreError,
    ) -> Result<(), Violation> {
        if self.histories.is_none() || error.what != StoreError::LOST_ENTRIES {
            return Err(Violation::new("store", error.to_string()));
        }
        self.nodes[number].disk.metadata.is_outdated = true;
        self.kill(number, 0);
        Ok(())
    }
}
