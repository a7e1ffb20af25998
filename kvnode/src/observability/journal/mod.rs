//! The cluster's event journal: the log lines that explain an incident.
//!
//! Every node records what it notices, and merges the entries of other nodes ([`crate::node`] exchanges and saves them).
//! So each node has the whole journal, without consensus and outside the view. The journal is advisory: nothing is decided
//! by it, and no failure of it stops a request.

mod entries;
mod entry;
pub(crate) mod file;
mod kind;
mod line;
mod requester;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use kvcore::cluster::{ClusterCommand, ClusterState, CommandId};
use kvcore::{ClusterClock, Time};
use parking_lot::Mutex;
use placement::{NodeId, NodeName};
use tokio::sync::watch;

use crate::runtime::clock;
use entries::Entries;
pub use entries::{Cursor, JournalPage};
use entry::Origin;
pub use entry::{Entry, Severity};
pub(crate) use kind::Kind;
pub(crate) use line::Line;
pub use requester::Requester;

/// The time that a starting node adopts is behind by a heartbeat's delay. Up to this lag, the node's own
/// clock dates its start better.
const ADOPTION_LAG_MS: u64 = 500;

/// Commands whose effects have not been seen yet are few, because each takes a moment.
const COMMANDS_MAX: usize = 256;

/// A node's journal. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Journal {
    node: NodeName,
    clock: Arc<ClusterClock>,
    state: Arc<Mutex<State>>,
    changed: watch::Sender<()>,
}

#[derive(Debug)]
struct State {
    entries: Entries,
    next_id: u64,
    commands: VecDeque<SubmittedCommand>,
    /// The entries that wait for the cluster's time, each with the time at which it was recorded.
    held: Option<Vec<(Time, Entry)>>,
}

/// A command that this node has sent to group 0 for a client.
#[derive(Debug)]
struct SubmittedCommand {
    id: CommandId,
    effects: &'static [Kind],
    node: Option<NodeId>,
    subject: Option<String>,
    requester: Requester,
}

impl Journal {
    #[must_use]
    pub fn new(node: NodeName, clock: Arc<ClusterClock>) -> Self {
        let state = State {
            entries: Entries::new(),
            next_id: rand::random::<u64>() / 2,
            commands: VecDeque::new(),
            held: None,
        };
        Self { node, clock, state: Arc::new(Mutex::new(state)), changed: watch::Sender::new(()) }
    }

    /// Logs a line, and records it if it is an event.
    pub(crate) fn log(&self, line: Line) {
        let line = Line { requester: Requester::current(), ..line };
        line.write();
        self.record(line);
    }

    /// Records an event that has been logged elsewhere.
    pub(crate) fn record(&self, line: Line) {
        let origin = if line.kind.is_some_and(Kind::has_many_witnesses) {
            Origin::Witnessed
        } else {
            Origin::Local
        };
        self.add(line, origin);
    }

    /// Logs and records the differences between two views, with the clients that caused them through this node.
    pub(crate) fn log_changes(
        &self,
        old: Option<&ClusterState>,
        new: &ClusterState,
        lines: Vec<Line>,
    ) {
        let after = old.map_or(kvcore::Revision(0), |it| it.revision);
        let accepted: Vec<CommandId> = new.recent_outcomes.accepted_after(after).collect();
        let name = |node| Some(old?.nodes.get(&node)?.registration.name.as_str());
        // If concurrent commands have changed several settings, no name is better than a wrong one.
        let is_setting = |it: &Line| {
            matches!(
                it.kind,
                Some(Kind::SettingsChanged | Kind::RateLimitChanged | Kind::QuotaChanged)
            )
        };
        let are_settings_ambiguous =
            accepted.len() > 1 && lines.iter().filter(|it| is_setting(it)).count() > 1;
        for mut line in lines {
            let is_cause = |it: &&SubmittedCommand| {
                accepted.contains(&it.id)
                    && !(are_settings_ambiguous && is_setting(&line))
                    && line.kind.is_some_and(|kind| it.effects.contains(&kind))
                    && it.node.is_none_or(|node| name(node) == line.node.as_deref())
                    && it.subject.as_ref().is_none_or(|it| *it == line.subject)
            };
            line.requester =
                self.state.lock().commands.iter().rfind(is_cause).map(|it| it.requester.clone());
            line.write();
            self.add(line, Origin::View { after: after.get(), through: new.revision.get() });
        }
    }

    /// Attributes the effects of a command to the client of the current request.
    pub(crate) fn attribute(&self, id: CommandId, command: &ClusterCommand) {
        let Some(requester) = Requester::current() else { return };
        let mut node = None;
        let mut subject = None;
        if let ClusterCommand::SetMaintenance { node: named, .. }
        | ClusterCommand::BeginMaintenance { node: named, .. }
        | ClusterCommand::Evict(named)
        | ClusterCommand::Forget(named) = command
        {
            node = Some(*named);
        }
        if let ClusterCommand::CreateAccessToken { id, .. }
        | ClusterCommand::RevokeAccessToken(id) = command
        {
            subject = Some(id.0.to_string());
        }
        let commands = &mut self.state.lock().commands;
        if commands.len() == COMMANDS_MAX {
            commands.pop_front();
        }
        commands.push_back(SubmittedCommand {
            id,
            effects: Kind::effects_of(command),
            node,
            subject,
            requester,
        });
    }

    fn add(&self, line: Line, origin: Origin) {
        let Some(kind) = line.kind else { return };
        let id = {
            let mut state = self.state.lock();
            state.next_id += 1;
            state.next_id
        };
        let Line { severity, text, redacted, node, plan, subject, requester, .. } = line;
        let now = clock::now();
        let entry = Entry {
            at_ms: self.clock.unix_ms(now),
            id,
            kind: kind.name().to_owned(),
            severity,
            message: redacted.unwrap_or(text),
            node: node.or_else(|| kind.is_about_reporter().then(|| self.node.to_string())),
            plan: plan.map(migration::PlanId::get),
            subject,
            requester,
            reporter: self.node.to_string(),
            origin,
            timeline_ahead_ms: self.clock.timeline_ahead_ms(),
        };

        if let Some(held) = &mut self.state.lock().held {
            held.push((now, entry));
            return;
        }
        self.merge([entry]);
    }

    /// Keeps new entries back while the node starts, because its own clock could put them out of order.
    pub(crate) fn hold_entries(&self) {
        self.state.lock().held = Some(Vec::new());
    }

    /// Adds the held entries, dated by the cluster's time.
    pub(crate) fn release_entries(&self) {
        let held = self.state.lock().held.take().unwrap_or_default();
        let timeline_ahead_ms = self.clock.timeline_ahead_ms();
        let dated = |(at, entry): (Time, Entry)| {
            let adopted_ms = self.clock.unix_ms(at);
            let is_plausible = (adopted_ms..adopted_ms + ADOPTION_LAG_MS).contains(&entry.at_ms);
            let at_ms = if is_plausible { entry.at_ms } else { adopted_ms };
            Entry { at_ms, timeline_ahead_ms, ..entry }
        };
        self.merge(held.into_iter().map(dated));
    }

    /// Adds the entries that are new.
    pub(crate) fn merge(&self, entries: impl IntoIterator<Item = Entry>) {
        if entries
            .into_iter()
            .map(|it| self.state.lock().entries.insert(it))
            .filter(|is_new| *is_new)
            .count()
            > 0
        {
            self.changed.send_replace(());
        }
    }

    /// Returns up to `limit` entries that were added or changed after `cursor`.
    pub(crate) fn page_after(&self, cursor: Cursor, limit: usize) -> JournalPage {
        self.state.lock().entries.page_after(cursor, limit)
    }

    /// Returns the newest `limit` matching entries, oldest first, and the number of older matches.
    pub(crate) fn newest(
        &self,
        limit: usize,
        matches: impl Fn(&Entry) -> bool,
    ) -> (Vec<Entry>, usize) {
        let state = self.state.lock();
        let mut found: Vec<&Entry> = state.entries.iter().filter(|it| matches(it)).collect();
        found.sort_by_key(|it| it.order());
        let omitted = found.len().saturating_sub(limit);
        (found.into_iter().skip(omitted).cloned().collect(), omitted)
    }

    /// Returns the entries of these kinds about a node, oldest first.
    pub(crate) fn about(&self, node: &NodeName, kinds: &[Kind]) -> Vec<Entry> {
        let matches = |it: &Entry| {
            it.node.as_deref() == Some(node.as_str()) && kinds.iter().any(|kind| it.is(*kind))
        };
        self.newest(usize::MAX, matches).0
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
