//! Peer admission. As in the server's transport, processes complete a handshake before they exchange messages, and stop when they are fenced.

use std::collections::BTreeMap;

use kvcore::identity::{
    Decisions, Fence, Incarnation, Introduction, Lineage, Meeting, Party, Provenance, Verdict,
    has_majority, judge,
};
use kvcore::storage::StoreError;
use kvcore::{Event, Level};
use placement::NodeId;

use super::network::Parcel;
use super::report::Violation;
use super::world::{Happening, World};

/// The state that a node keeps outside its store.
#[derive(Clone, Debug, Default)]
pub struct Notes {
    /// The history of the node's starts.
    pub lineage: Lineage,
    /// The operator's decisions about fences.
    pub decisions: Decisions,
    /// The last admitted incarnation of each peer, and its machine.
    pub admitted: BTreeMap<NodeId, (Incarnation, usize)>,
    /// The reason why the node must not run, if any.
    pub fence: Option<Fence>,
    /// Whether a leader found that this node has lost log entries.
    pub is_outdated: bool,
}

impl Notes {
    /// Records a start.
    pub fn start(&mut self, random: u64) -> Provenance {
        let admitted = self.admitted.iter().map(|(node, (it, _))| (*node, *it)).collect();
        Provenance {
            incarnation: self.lineage.start(random),
            admitted,
            decisions: self.decisions.clone(),
        }
    }
}

impl World {
    /// Returns the machine that `from` dials to reach `node`.
    pub(super) fn address_of(&self, from: usize, node: NodeId) -> Option<usize> {
        let admitted = self.nodes[from].disk.notes.admitted.get(&node).map(|(_, machine)| *machine);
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
    pub(super) fn tell_in_order(&mut self, number: usize, event: Event<u64>) {
        let node = &mut self.nodes[number];
        let incarnation = node.incarnation;
        match &mut node.backlog {
            Some(backlog) => {
                backlog.push_back(Happening::Tell { node: number, incarnation, event })
            }
            None => self.tell(number, event),
        }
    }

    /// Returns whether the receiver accepts a message from this sender, performing a handshake if needed.
    pub(super) fn is_admitted(&mut self, parcel: &Parcel) -> Result<bool, Violation> {
        let (from, to) = (parcel.from, parcel.to);
        if self.incarnation_of(from) != Some(parcel.incarnation) {
            // The sending process has exited. Its messages are delivered until a successor is admitted.
            let admitted = self.nodes[to].disk.notes.admitted.get(&self.nodes[from].id);
            let is_superseded = admitted.is_some_and(|(it, _)| *it != parcel.incarnation);
            return Ok(!is_superseded
                && (self.histories.is_none() || self.has_met(to, from, parcel.incarnation)));
        }
        // A handshake needs both directions of the link. Only runs with copied disks enforce that, so that one-way cuts still let messages through in the other runs.
        if self.histories.is_some()
            && !self.has_met(to, from, parcel.incarnation)
            && !self.are_connected(from, to)
        {
            return Ok(false);
        }
        self.meet(from, to)
    }

    fn incarnation_of(&self, number: usize) -> Option<Incarnation> {
        self.nodes[number].process.as_ref().map(|process| process.incarnation)
    }

    fn has_met(&self, here: usize, there: usize, incarnation: Incarnation) -> bool {
        let process = self.nodes[here].process.as_ref();
        process.is_some_and(|it| it.met.get(&self.nodes[there].id) == Some(&incarnation))
    }

    /// Returns whether each of two processes has admitted the other.
    pub(super) fn have_met(&self, one: usize, other: usize) -> bool {
        let has_met = |here, there| {
            self.incarnation_of(there).is_some_and(|it| self.has_met(here, there, it))
        };
        has_met(one, other) && has_met(other, one)
    }

    /// Performs a handshake, unless the processes have already admitted each other. Returns whether they may exchange messages.
    pub(super) fn meet(&mut self, dialler: usize, acceptor: usize) -> Result<bool, Violation> {
        if self.nodes[dialler].id == self.nodes[acceptor].id {
            return Ok(false);
        }
        let level = |number| self.view_of(number).map_or(Level::INITIAL, |view| view.level);
        if self.have_met(dialler, acceptor) || level(dialler).max(level(acceptor)) < Level::FENCING
        {
            return Ok(true);
        }
        let (ours, theirs) =
            (self.introduction(dialler, acceptor), self.introduction(acceptor, dialler));
        let here = Party { introduction: &ours, verdict: self.verdict(dialler, acceptor, &ours) };
        let there =
            Party { introduction: &theirs, verdict: self.verdict(acceptor, dialler, &theirs) };
        let meetings = [
            (dialler, acceptor, Meeting::of(here, there, true)),
            (acceptor, dialler, Meeting::of(there, here, false)),
        ];
        let mut is_admitted = true;
        for (number, peer, meeting) in meetings {
            is_admitted &= meeting == Meeting::Admit;
            match meeting {
                Meeting::Admit => self.admit(number, peer),
                Meeting::Reject(_) => {}
                Meeting::Stop(fence) => self.fence(number, fence)?,
            }
        }
        Ok(is_admitted)
    }

    fn introduction(&self, here: usize, peer: usize) -> Introduction {
        let (node, view) = (&self.nodes[here], self.view_of(here));
        let incarnation = self.incarnation_of(here).unwrap_or_default();
        let is_connected = |id| {
            self.address_of(here, id)
                .is_some_and(|it| self.have_met(here, it) && self.are_connected(here, it))
        };
        let admitted = node.disk.notes.admitted.get(&self.nodes[peer].id).map(|(it, _)| *it);
        Introduction {
            incarnation,
            admitted,
            has_majority: view
                .as_ref()
                .is_some_and(|view| has_majority(view, node.id, is_connected)),
            recoveries: view.map(|view| view.refoundings()).unwrap_or_default(),
            decisions: node.disk.notes.decisions.clone(),
        }
    }

    fn verdict(&self, here: usize, peer: usize, ours: &Introduction) -> Verdict {
        let includes =
            ours.admitted.is_some_and(|it| self.nodes[peer].disk.notes.lineage.includes(it));
        let answers = |machine| {
            self.incarnation_of(machine) == ours.admitted && self.are_connected(here, machine)
        };
        let predecessor = self.nodes[here].disk.notes.admitted.get(&self.nodes[peer].id);
        let is_twin = predecessor.is_some_and(|(_, it)| answers(*it));
        match judge(ours.admitted, self.incarnation_of(peer).unwrap_or_default(), includes) {
            Verdict::New if is_twin => Verdict::Twin,
            verdict => verdict,
        }
    }

    fn admit(&mut self, here: usize, peer: usize) {
        let (node, incarnation) =
            (self.nodes[peer].id, self.incarnation_of(peer).unwrap_or_default());
        let before = self.nodes[here].disk.notes.admitted.insert(node, (incarnation, peer));
        if let Some(process) = &mut self.nodes[here].process {
            process.met.insert(node, incarnation);
        }
        if before.is_none_or(|(before, _)| before != incarnation) {
            self.counters.successors_admitted += u64::from(before.is_some());
            self.tell_in_order(here, Event::PeerAdmitted { node, incarnation });
        }
    }

    /// Stops a node until an operator unfences it. Without copied disks, only an evicted node that returns may be fenced.
    pub(super) fn fence(&mut self, number: usize, fence: Fence) -> Result<(), Violation> {
        if self.histories.is_none() && !matches!(fence, Fence::Barred { .. }) {
            return Err(Violation::new(
                "histories",
                format!("n{number} is fenced: {fence:?}; {}", self.picture()),
            ));
        }
        if self.nodes[number].process.is_none() {
            return Ok(());
        }
        match fence {
            Fence::Rejected { .. } => self.counters.copies_rejected += 1,
            Fence::LeftOut { .. } => self.counters.nodes_left_out += 1,
            Fence::Rival { .. } => self.counters.rivals_stopped += 1,
            Fence::Barred { .. } => {}
        }
        let shares = |peer: &usize| {
            let recoveries = self.view_of(*peer).map(|view| view.refoundings()).unwrap_or_default();
            self.have_met(number, *peer)
                && self.are_connected(number, *peer)
                && self.nodes[*peer].disk.notes.decisions.shares(&fence, &recoveries)
        };
        let told: Vec<usize> = (0..self.nodes.len()).filter(shares).collect();
        self.nodes[number].disk.notes.fence = Some(fence.clone());
        self.kill(number, 0);
        told.into_iter().try_for_each(|peer| self.fence(peer, fence.clone()))
    }

    /// Handles a store error. The only legal one is lost log entries on a restored disk, which stops the node permanently.
    pub(super) fn store_failed(
        &mut self,
        number: usize,
        error: &StoreError,
    ) -> Result<(), Violation> {
        if self.histories.is_none() || error.what != StoreError::FORGOTTEN {
            return Err(Violation::new("store", error.to_string()));
        }
        self.nodes[number].disk.notes.is_outdated = true;
        self.kill(number, 0);
        Ok(())
    }
}
